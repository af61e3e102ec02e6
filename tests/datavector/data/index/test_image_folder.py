import os
from collections.abc import Callable
from pathlib import Path

import pytest

from datavector.data import ManifestOptions
from datavector.data.index.image_folder import count_ignored_files, read_folder
from datavector.errors import DataError, UnreadableData
from tests.datavector.data.index.manifests import read_records


def touch(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()


def read_entries(root: Path) -> list[tuple[str, str, str]]:
    return [(record.path.relative_to(root).as_posix(), record.label, record.split) for record in read_records(root)]


def groups_by_path(root: Path) -> dict[str, str]:
    return {record.path.relative_to(root).as_posix(): record.group for record in read_records(root)}


def test_class_folders_are_read_in_sorted_order(tmp_path: Path) -> None:
    touch(tmp_path, "b/2.JPG", "b/1.jpeg", "a/x/deep.tiff", "a/notes.txt", "a/._1.jpg", ".git/a.png", "readme.md")
    assert read_entries(tmp_path) == [("a/x/deep.tiff", "a", ""), ("b/1.jpeg", "b", ""), ("b/2.JPG", "b", "")]


def test_split_folders_are_recognised(tmp_path: Path) -> None:
    touch(tmp_path, "Training/a/1.png", "valid/a/2.png", "test/b/3.webp", "reports/letter.txt")
    assert read_entries(tmp_path) == [
        ("Training/a/1.png", "a", "train"),
        ("test/b/3.webp", "b", "test"),
        ("valid/a/2.png", "a", "val"),
    ]


def test_first_folder_below_class_is_patient_id(tmp_path: Path) -> None:
    touch(tmp_path, "train/a/P1/left/1.png", "train/a/P1/2.png", "val/b/P1/3.png", "train/b/P2/4.png", "train/b/5.png")
    assert groups_by_path(tmp_path) == {
        "train/a/P1/2.png": "P1", "train/a/P1/left/1.png": "P1", "train/b/5.png": "", "train/b/P2/4.png": "P2",
        "val/b/P1/3.png": "P1",
    }  # fmt: skip


def test_nas_and_macos_metadata_folders_are_skipped(tmp_path: Path) -> None:
    touch(
        tmp_path, "a/1.PGM", "a/@eaDir/1.PGM/SYNOPHOTO_THUMB_M.jpg", "b/2.png", "#recycle/b/3.png", "__MACOSX/b/4.png"
    )
    assert [name for name, _, _ in read_entries(tmp_path)] == ["a/1.PGM", "b/2.png"]


def test_folder_level_shared_by_all_images_is_not_patient_id(tmp_path: Path) -> None:
    touch(tmp_path, "a/images/P1/1.png", "a/images/P2/2.png", "b/images/P3/3.png")
    assert list(groups_by_path(tmp_path).values()) == ["P1", "P2", "P3"]
    touch(tmp_path / "flat", "a/images/1.png", "b/images/2.png")
    assert list(groups_by_path(tmp_path / "flat").values()) == ["", ""]


def test_ignored_files_are_counted_by_extension(tmp_path: Path) -> None:
    touch(tmp_path, "a/1.png", "a/Thumbs.db", "a/P1/scan.nii.gz", "b/x.DOC", "b/y.doc", "b/LICENSE", "loose.png", ".x")
    assert count_ignored_files(tmp_path) == {".db": 1, ".nii.gz": 1, ".doc": 2, "": 1, ".png": 1}


def test_manifest_in_folder_overrides_folder_layout(tmp_path: Path) -> None:
    touch(tmp_path, "a/1.png", "a/2.png")
    (tmp_path / "manifest.csv").write_text("file,label\na/1.png,b\n")
    assert read_entries(tmp_path) == [("a/1.png", "b", "")]
    assert count_ignored_files(tmp_path) == {}


@pytest.mark.parametrize(
    ("names", "error", "message"),
    [
        (["val/a/1.png"], UnreadableData, "has val, but no folder train"),
        (["train/a/1.png", "nevus/1.png"], UnreadableData, r"splits \(train\), and images in 1 others"),
        (["DICOMDIR", "98/MR1/15820"], UnreadableData, r"is an export of DICOM files .*--write-manifest images.csv"),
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
def test_unsupported_folder_layout_is_rejected_with_explanation(
    tmp_path: Path, names: list[str], error: type[Exception], message: str
) -> None:
    touch(tmp_path, *names)
    with pytest.raises(error, match=message):
        read_records(tmp_path)


def test_symlink_loop_does_not_duplicate_images(tmp_path: Path) -> None:
    touch(tmp_path, "a/1.png", "b/1.png")
    (tmp_path / "a" / "again").symlink_to(tmp_path / "a")
    assert [name for name, _, _ in read_entries(tmp_path)] == ["a/1.png", "b/1.png"]


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_unlistable_folder_is_named_in_error_unless_it_is_patient_folder(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    touch(tmp_path, "a/1.png", "b/Jane Doe/1.png")
    for folder, message in (("b/Jane Doe", r"a folder in \S+/b cannot be listed"), ("b", r"^\S+/b cannot be listed")):
        (tmp_path / folder).chmod(0)
        request.addfinalizer(lambda folder=folder: (tmp_path / folder).chmod(0o700))
        with pytest.raises(UnreadableData, match=message):
            read_records(tmp_path)


def test_brain_mri_dataset_gives_same_records_from_folder_and_manifest(shared_dataset: Callable[[str], Path]) -> None:
    root = shared_dataset("brain-mri")
    assert sorted(row.record for row in read_folder(root)) == read_records(root / "manifest.csv")


@pytest.fixture
def shared_dataset() -> Callable[[str], Path]:
    def find(name: str) -> Path:
        path = Path(__file__).parents[5] / "shared" / "data" / name
        if not path.is_dir():
            pytest.skip(f"../shared/data/{name} does not exist")
        return path

    return find


@pytest.mark.parametrize("column", ["consent", "SeriesDescription"])
def test_filter_on_a_folder_of_single_images_is_an_error(tmp_path, column):
    touch(tmp_path, "nevus/a.png")
    with pytest.raises(DataError, match=f"data.consent on '{column}' cannot be applied"):
        read_records(tmp_path, ManifestOptions(consent={column: "yes"}))


def test_filter_on_two_columns_of_one_name_is_an_error_in_any_spelling(tmp_path):
    touch(tmp_path, "a.png")
    (tmp_path / "manifest.csv").write_text("file,label,Consent,Consent\na.png,nevus,yes,no\n")
    with pytest.raises(DataError, match="several columns called 'Consent'"):
        read_records(tmp_path, ManifestOptions(consent={"consent": "yes"}))


def test_repeated_inode_number_hides_no_folder(write_image, tmp_path, monkeypatch):
    paths = [write_image(f"{label}/patient {label}/1.png") for label in "ab"]
    stat = os.stat

    def with_one_inode(*arguments, **options):
        mode, _, *others = stat(*arguments, **options)
        return os.stat_result((mode, 256, *others))

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", with_one_inode)
        assert [record.path for record in read_records(tmp_path)] == paths


def test_masks_of_other_images_are_skipped(tmp_path: Path) -> None:
    touch(
        tmp_path, "a/a (1).png", "a/a (1)_mask.png", "a/a (1)_mask_1.png", "a/lone_mask.png", "b/2.jpg", "b/2_seg.png"
    )
    notes = list[str]()
    assert [record.path.name for record in read_records(tmp_path, add_note=notes.append)] == [
        "a (1).png", "lone_mask.png", "2.jpg",
    ]  # fmt: skip
    assert notes == ["3 images left out, by name the masks of others."]


def test_folder_of_masks_is_skipped_and_is_no_patient(tmp_path: Path) -> None:
    touch(tmp_path, "a/images/1.png", "a/masks/1.png", "b/images/2.png", "b/masks/2_mask.png")
    assert groups_by_path(tmp_path) == {"a/images/1.png": "", "b/images/2.png": ""}


def test_masks_are_skipped_in_a_manifest_that_also_lists_their_images(tmp_path: Path) -> None:
    touch(tmp_path, "1.png", "1_mask.png", "2.png", "2_mask.png")
    (tmp_path / "manifest.csv").write_text("file,label\n1.png,a\n1_mask.png,a\n2_mask.png,b\n")
    assert [record.path.name for record in read_records(tmp_path)] == ["1.png", "2_mask.png"]


def test_broken_link_to_a_folder_gets_the_advice_on_mounts(tmp_path: Path) -> None:
    touch(tmp_path, "a/P1/1.png")
    (tmp_path / "a/P2").symlink_to(tmp_path / "unmounted/P2")
    notes = list[str]()
    assert len(read_records(tmp_path, add_note=notes.append)) == 1
    assert notes == ["1 link leads nowhere, so images may be missing: check that all drives are mounted."]
    assert not count_ignored_files(tmp_path)
