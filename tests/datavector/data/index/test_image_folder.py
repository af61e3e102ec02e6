from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from datavector.data.index.image_folder import count_ignored_files, read_folder
from datavector.data.index.loader import read_records
from datavector.errors import DataError, UnreadableData


def touch(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()


def found(root: Path) -> list[tuple[str, str, str]]:
    return [(record.path.relative_to(root).as_posix(), record.label, record.split) for record in read_records(root)]


def groups(root: Path) -> dict[str, str]:
    return {record.path.relative_to(root).as_posix(): record.group for record in read_records(root)}


def test_a_folder_per_class_is_read_in_order(tmp_path: Path) -> None:
    touch(tmp_path, "b/2.JPG", "b/1.jpeg", "a/x/deep.tiff", "a/notes.txt", "a/._1.jpg", ".git/a.png", "readme.md")
    assert found(tmp_path) == [("a/x/deep.tiff", "a", ""), ("b/1.jpeg", "b", ""), ("b/2.JPG", "b", "")]


def test_folders_of_splits_are_recognised(tmp_path: Path) -> None:
    touch(tmp_path, "Training/a/1.png", "valid/a/2.png", "test/b/3.webp", "reports/letter.txt")
    assert found(tmp_path) == [
        ("Training/a/1.png", "a", "train"),
        ("test/b/3.webp", "b", "test"),
        ("valid/a/2.png", "a", "val"),
    ]


def test_the_first_folder_below_a_class_is_a_patient_whatever_is_below_it(tmp_path: Path) -> None:
    touch(tmp_path, "train/a/P1/left/1.png", "train/a/P1/2.png", "val/b/P1/3.png", "train/b/P2/4.png", "train/b/5.png")
    assert groups(tmp_path) == {
        "train/a/P1/2.png": "P1", "train/a/P1/left/1.png": "P1", "train/b/5.png": "", "train/b/P2/4.png": "P2",
        "val/b/P1/3.png": "P1",
    }  # fmt: skip


def test_folders_of_file_servers_and_archives_hold_no_images(tmp_path: Path) -> None:
    touch(
        tmp_path, "a/1.PGM", "a/@eaDir/1.PGM/SYNOPHOTO_THUMB_M.jpg", "b/2.png", "#recycle/b/3.png", "__MACOSX/b/4.png"
    )
    assert [name for name, _, _ in found(tmp_path)] == ["a/1.PGM", "b/2.png"]


def test_a_folder_that_all_images_share_is_no_patient(tmp_path: Path) -> None:
    touch(tmp_path, "a/images/P1/1.png", "a/images/P2/2.png", "b/images/P3/3.png")
    assert list(groups(tmp_path).values()) == ["P1", "P2", "P3"]
    touch(tmp_path / "flat", "a/images/1.png", "b/images/2.png")
    assert list(groups(tmp_path / "flat").values()) == ["", ""]


def test_what_is_passed_over_is_counted_by_extension(tmp_path: Path) -> None:
    touch(tmp_path, "a/1.png", "a/Thumbs.db", "a/P1/scan.nii.gz", "b/x.DOC", "b/y.doc", "b/LICENSE", "loose.png", ".x")
    assert count_ignored_files(tmp_path) == {".db": 1, ".nii.gz": 1, ".doc": 2, "": 1, ".png": 1}


def test_a_manifest_in_the_folder_says_what_its_images_are(tmp_path: Path) -> None:
    touch(tmp_path, "a/1.png", "a/2.png")
    (tmp_path / "manifest.csv").write_text("file,label\na/1.png,b\n")
    assert found(tmp_path) == [("a/1.png", "b", "")]
    assert count_ignored_files(tmp_path) == {}


@pytest.mark.parametrize(
    ("names", "error", "says"),
    [
        (["val/a/1.png"], UnreadableData, "has val, but no folder train"),
        (["train/a/1.png", "nevus/1.png"], UnreadableData, r"splits \(train\), and images in 1 others"),
        (["DICOMDIR", "98/MR1/15820"], UnreadableData, r"is an export of DICOM files .*--list images.csv"),
        (["a/1.nii.gz", "b/2.nii"], DataError, "holds 2 volumes"),
        (["a/1.svs", "b/2.SVS"], DataError, r"holds 2 whole slides \(.svs\), which are not read.*export tiles"),
        (
            ["a/1.e2e", "b/2.fda"],
            DataError,
            r"holds 2 OCT volumes \(.e2e, .fda\), which are not read.*export the slices",
        ),
        (["1.png", "2.dcm"], DataError, "has 2 images, but none in a folder per class"),
        (["a/notes.txt"], DataError, "holds no image in a folder per class"),
        (["train/a/notes.txt"], DataError, "holds no image in a folder per class"),
        ([], DataError, "holds no image in a folder per class"),
    ],
)
def test_a_folder_that_is_laid_out_otherwise_is_told_how(
    tmp_path: Path, names: list[str], error: type[Exception], says: str
) -> None:
    touch(tmp_path, *names)
    with pytest.raises(error, match=says):
        read_records(tmp_path)


def test_a_link_that_leads_back_up_is_entered_once(tmp_path: Path) -> None:
    touch(tmp_path, "a/1.png", "b/1.png")
    (tmp_path / "a" / "again").symlink_to(tmp_path / "a")
    assert [name for name, _, _ in found(tmp_path)] == ["a/1.png", "b/1.png"]


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_a_folder_that_may_not_be_listed_is_named_unless_it_is_a_patients(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    touch(tmp_path, "a/1.png", "b/Jane Doe/1.png")
    for folder, says in (("b/Jane Doe", r"a folder in \S+/b cannot be listed"), ("b", r"^\S+/b cannot be listed")):
        (tmp_path / folder).chmod(0)
        request.addfinalizer(lambda folder=folder: (tmp_path / folder).chmod(0o700))
        with pytest.raises(UnreadableData, match=says):
            read_records(tmp_path)


def test_the_shared_data_set_is_read_alike_as_folder_and_as_manifest(shared: Callable[[str], Path]) -> None:
    root = shared("brain-mri")
    assert sorted(read_folder(root)) == read_records(root / "manifest.csv")


@pytest.fixture
def shared() -> Callable[[str], Path]:
    def find(name: str) -> Path:
        path = Path(__file__).parents[5] / "shared" / "data" / name
        if not path.is_dir():
            pytest.skip(f"../shared/data/{name} is not here")
        return path

    return find
