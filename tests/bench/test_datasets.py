"""`python -m bench.datasets`, against small git repositories in the layout of the real sources."""

import csv
import gzip
import io
import os
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from bench.datasets import brain, chest, knee, repository, skin
from bench.datasets.__main__ import DATASETS, main
from bench.datasets.splits import random_split, shuffled
from datavector.data import ImageDataset, ManifestOptions
from datavector.labels import Classes
from datavector.utils.fs import locked

Files = Mapping[str, bytes]
GIT_ENVIRONMENT = {"GIT_ALLOW_PROTOCOL": "file", "GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}


def noise_image(seed: int, size: tuple[int, int] = (8, 8), compress_level: int = 6) -> bytes:
    pixels = np.random.default_rng(seed).integers(256, size=size[::-1], dtype=np.uint8)
    encoded = io.BytesIO()
    Image.fromarray(pixels).save(encoded, "PNG", compress_level=compress_level)
    return encoded.getvalue()


def brain_sources() -> list[Files]:
    files = {
        f"Training/{folder}/image ({index}).jpg": noise_image(10 * number + index)
        for number, folder in enumerate(brain.LABEL_BY_FOLDER)
        for index in range(10)
    }
    files["Training/no_tumor/image (0).jpg"] = noise_image(20, size=(320, 200))
    files["Testing/glioma_tumor/same bytes.jpg"] = noise_image(0)
    files["Testing/glioma_tumor/same pixels.jpg"] = noise_image(1, compress_level=0)
    return [files]


def knee_sources() -> list[Files]:
    """Patient N has grade N % 5 on the left and grade 1 on the right."""
    files = {}
    for number, split in enumerate(["train"] * 20 + ["val"] * 2 + ["test"] * 5):
        files[f"ClaheDataset224/{split}/{number % 5}/{9000000 + number}L.png"] = noise_image(2 * number)
        files[f"ClaheDataset224/{split}/1/{9000000 + number}R.png"] = noise_image(2 * number + 1)
    return [files]


def skin_sources() -> list[Files]:
    """Images 0 to 19 have a lesion each. 20 repeats a lesion, 21 is in the test fold, and 22 is not of HAM10000."""
    metadata = ["lesion_id,image_id,dx,dataset"]
    for number in range(22):
        lesion = 0 if number == 20 else number
        clinic = "rosendahl" if lesion < 10 else "vidir_modern"
        metadata.append(f"HAM_{lesion},ISIC_{number},{('nv', 'mel')[lesion % 2]},{clinic}")
    folds = ["image,fold", *(f"ISIC_{number},{'test' if number == 21 else 'train'}" for number in range(23))]
    return [
        {f"images/ISIC_{number}.jpg": noise_image(number) for number in range(23)},
        {skin.METADATA: "\n".join(metadata).encode(), skin.FOLDS: "\n".join(folds).encode()},
    ]


def chest_sources() -> list[Files]:
    entries = {f"1_{index}": ("No Finding", "0.14300000000000002") for index in range(1, 10)}
    entries["1_0"] = ("Mass", "0.168")  # not this patient's usual detector
    entries["2_0"] = entries["2_1"] = ("Nodule|Hernia|Effusion", "0.139")  # a test patient
    entries["3_0"] = ("Hernia", "0.194311")
    entries["4_0"] = ("Mass", "0.115")  # an unknown detector
    entries |= {f"{patient}_0": ("Mass", "0.168") for patient in range(10, 17)}
    table = ["Image Index,Finding Labels,Patient ID,OriginalImagePixelSpacing[x,y]"]
    table += [f"{name}.png,{label},{name[:-2]},{spacing},{spacing}" for name, (label, spacing) in entries.items()]
    return [
        {f"images/{name}.jpg": noise_image(seed) for seed, name in enumerate(entries)},
        {"starter_images/2_1.png": noise_image(100)},
        {chest.METADATA: gzip.compress("\n".join(table).encode())},
    ]


SOURCES = {"brain-mri": brain_sources, "knee": knee_sources, "skin-sites": skin_sources, "chest": chest_sources}


def git(folder: Path, *arguments: str) -> str:
    command = ["git", "-C", str(folder), "-c", "user.name=Test", "-c", "user.email=test@example.org", *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def commit(folder: Path, files: Files) -> str:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    git(folder, "init", "--object-format=sha1")
    git(folder, "add", ".")
    git(folder, "commit", "--message=Add files")
    return git(folder, "rev-parse", "HEAD")


def read_rows(manifest: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(manifest.read_text().splitlines()))


def read_tree(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@dataclass(frozen=True)
class Mirrors:
    folder: Path

    def build(self, output: Path, *sets: str, scheme: str = "") -> int:
        return main([str(output), *sets, "--mirror", f"{scheme}{self.folder}/{{name}}"])


@pytest.fixture(scope="module")
def mirrors(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mirrors]:
    """A repository for each source. The pinned commit is neither the first nor the last of its history."""
    folder = tmp_path_factory.mktemp("mirrors")
    with pytest.MonkeyPatch.context() as patch:
        for variable, value in GIT_ENVIRONMENT.items():
            patch.setenv(variable, value)
        for name in SOURCES:
            dataset = DATASETS[name]
            sources = []
            for source, files in zip(dataset.sources, SOURCES[name](), strict=True):
                commit(folder / source.name, {"README.md": b"not needed"})
                sources.append(replace(source, commit=commit(folder / source.name, files)))
                commit(folder / source.name, {next(iter(files)): b"changed later"})
            patch.setitem(DATASETS, name, replace(dataset, sources=sources))
        for variants, original in (
            (("skin-sites-224", "skin-small"), "skin-sites"),
            (("knee-16", "knee-sizes"), "knee"),
        ):
            for name in variants:
                patch.setitem(DATASETS, name, replace(DATASETS[name], sources=DATASETS[original].sources))
        patch.setattr(knee, "PATIENTS_BY_SIZE", {"large": 7, "small": 3})
        patch.setattr(skin, "SMALL_CLINIC_LESIONS", 4)
        patch.setitem(knee.PATIENTS_BY_SPLIT, "train", 15)
        patch.setattr(repository, "FILES_PER_FETCH", 20)
        yield Mirrors(folder)


@pytest.fixture(scope="module")
def data(mirrors: Mirrors, tmp_path_factory: pytest.TempPathFactory) -> Path:
    output = tmp_path_factory.mktemp("data")
    assert mirrors.build(output) == 0
    return output


def test_brain_duplicates_are_removed_and_classes_split_70_10_20(data: Path):
    rows = read_rows(data / "brain-mri/manifest.csv")
    assert Counter((row["label"], row["split"]) for row in rows) == {
        (label, split): count
        for label in ("glioma", "meningioma", "no_tumor", "pituitary")
        for split, count in (("train", 7), ("val", 1), ("test", 2))
    }
    assert Counter(row["hospital_iid"] for row in rows) == {"north": 7, "east": 7, "south": 7, "west": 7, "": 12}
    gliomas = Counter(row["hospital_label_skew"] for row in rows if row["label"] == "glioma")
    assert gliomas == {"east": 3, "west": 4, "": 3}


def test_large_images_are_scaled_down_with_their_aspect_ratio(data: Path):
    sizes = Counter(Image.open(io.BytesIO(path.read_bytes())).size for path in (data / "brain-mri").rglob("*.jpg"))
    assert sizes == {(8, 8): 39, (160, 100): 1}


def test_knee_images_have_the_pixels_and_grade_of_their_source(data: Path):
    rows = read_rows(data / "knee/manifest.csv")
    assert Counter(row["split"] for row in rows) == {"train": 30, "val": 4, "test": 10}
    for row in rows:
        number = int(row["patient"]) - 9000000
        is_right = row["file"].endswith("R.jpg")
        assert row["label"] == f"kl{1 if is_right else number % 5}"
        original = np.asarray(Image.open(io.BytesIO(noise_image(2 * number + is_right))), dtype=float)
        assert np.abs(np.asarray(Image.open(data / "knee" / row["file"])) - original).mean() < 10


def test_sixteen_knee_hospitals_are_quarters_of_the_four(data: Path):
    quartered = read_rows(data / "knee-16/manifest.csv")
    joined = [row | {"hospital": row["hospital"].rpartition("-")[0]} for row in quartered]
    assert joined == read_rows(data / "knee/manifest.csv")
    assert {row["hospital"].rpartition("-")[2] for row in quartered} == {"", "1", "2", "3", "4"}


def test_knee_hospitals_by_size_have_their_numbers_of_patients(data: Path):
    patients = {(row["hospital"], row["patient"]) for row in read_rows(data / "knee-sizes/manifest.csv")}
    assert Counter(hospital for hospital, _ in patients if hospital) == knee.PATIENTS_BY_SIZE


def test_small_skin_clinics_share_a_sample_of_their_clinic_and_keep_its_test_images(data: Path):
    small, whole = (read_rows(data / name / "manifest.csv") for name in ("skin-small", "skin-sites"))
    joined = [row | {"hospital": row["hospital"].rpartition("-")[0]} for row in small]
    assert [row for row in whole if row in joined or row["split"] != "train"] == joined
    assert set(Counter(row["hospital"] for row in small if row["split"] == "train").values()) == {1}


def test_knee_case_has_both_knees_and_the_worse_grade(data: Path):
    cases = list(ImageDataset.read(data / "knee/cases.csv", ManifestOptions(classes=Classes((), max_images=2))))
    assert len(cases) == 22
    for case in cases:
        assert len(case.image_refs) == 2
        assert case.label == f"kl{max(1, int(case.path.name[:7]) % 5)}"


def test_skin_has_one_image_per_lesion_and_a_reference_set_from_one_clinic(data: Path):
    rows = read_rows(data / "skin-sites/manifest.csv")
    assert sorted(row["patient"] for row in rows) == sorted(f"HAM_{lesion}" for lesion in range(20))
    assert Counter((row["split"], row["hospital"]) for row in rows) == {
        ("train", "rosendahl"): 6,
        ("train", "vidir-modern"): 8,
        ("val", ""): 2,
        ("test", "rosendahl"): 2,
        ("test", "vidir-modern"): 2,
    }
    assert {str(Path(row["file"]).parent) for row in rows if row["split"] == "val"} == {"rosendahl/mel", "rosendahl/nv"}


def test_skin_has_the_same_manifest_at_both_sizes(data: Path):
    assert read_rows(data / "skin-sites-224/manifest.csv") == read_rows(data / "skin-sites/manifest.csv")


def test_chest_keeps_eight_findings_and_eight_images_of_one_detector(data: Path):
    rows = read_rows(data / "chest/manifest.csv")
    labels = {Path(row["file"]).stem: row["label"] for row in rows if int(row["patient"]) < 10}
    assert labels == {f"1_{index}": "No Finding" for index in range(1, 9)} | {
        "2_1": "Effusion|Nodule",
        "3_0": "No Finding",
    }
    assert [row["hospital"] for row in rows if row["split"] == "val"] == [""]
    assert [row["hospital"] for row in rows if row["split"] == "test"] == ["detector-139"]


@pytest.mark.parametrize("name", ["knee", "knee-16", "skin-sites", "chest"])
def test_patient_is_in_one_split_and_one_hospital(data: Path, name: str):
    rows = read_rows(data / name / "manifest.csv")
    assignments = {(row["patient"], row["split"], row["hospital"]) for row in rows}
    assert len(assignments) == len({row["patient"] for row in rows})


@pytest.mark.parametrize("name", SOURCES)
def test_credits_list_licence_and_source_commits(data: Path, name: str):
    text = (data / name / "CREDITS.md").read_text()
    assert "**Licence:**" in text
    assert [source for source in DATASETS[name].sources if source.commit not in text] == []


def test_only_the_pinned_commit_and_the_selected_files_are_downloaded(data: Path):
    clone = data / ".cache/Rohan-145/KneeOA_Analysis.git"
    objects = Counter(git(clone, "cat-file", "--batch-all-objects", "--batch-check=%(objecttype)").split())
    assert objects["commit"] == 1
    assert objects["blob"] == 44  # of 55


def test_server_without_partial_clone_gives_the_same_files(mirrors: Mirrors, data: Path, tmp_path: Path):
    assert mirrors.build(tmp_path, "knee", scheme="file://") == 0
    assert read_tree(tmp_path / "knee") == read_tree(data / "knee")
    assert sorted(path.name for path in tmp_path.iterdir()) == [".cache", "knee"]


def test_failed_download_leaves_no_dataset_and_resumes(
    mirrors: Mirrors, data: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    (source,) = DATASETS["knee"].sources
    damaged = shutil.copytree(mirrors.folder / source.name, tmp_path / "damaged" / source.name)
    blob = git(damaged, "rev-parse", f"{source.commit}:ClaheDataset224/test/1/9000026R.png")
    (damaged / ".git/objects" / blob[:2] / blob[2:]).unlink()
    output = tmp_path / "data"

    assert Mirrors(damaged.parent).build(output, "knee") == 1
    assert f"cannot fetch commit {source.commit} of {damaged}" in capsys.readouterr().err
    assert not (output / "knee").exists()
    inodes = {path.name: path.stat().st_ino for path in output.rglob("*.jpg")}
    assert inodes

    (output / ".cache" / source.owner / f"{source.name}.git/config.lock").touch()  # as a killed git leaves it
    assert mirrors.build(output, "knee") == 0
    assert read_tree(output / "knee") == read_tree(data / "knee")
    assert {name: (output / "knee/images" / name).stat().st_ino for name in inodes} == inodes


def test_deleted_image_is_restored_from_the_cache(data: Path, tmp_path: Path):
    output = shutil.copytree(data, tmp_path / "data")
    next((output / "chest/images").iterdir()).unlink()
    assert Mirrors(tmp_path / "absent").build(output, "chest") == 0
    assert read_tree(output / "chest") == read_tree(data / "chest")


@pytest.mark.parametrize("name", ["manifest.csv", "notes.txt"])
def test_folder_with_other_data_is_refused_and_unchanged(mirrors: Mirrors, tmp_path: Path, name: str):
    (tmp_path / "knee").mkdir()
    (tmp_path / "knee" / name).write_text("mine")
    assert mirrors.build(tmp_path, "knee") == 2
    assert read_tree(tmp_path / "knee") == {Path(name): b"mine"}


def test_mirror_without_pinned_commit_is_reported(mirrors: Mirrors, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (source,) = DATASETS["knee"].sources
    commit(tmp_path / source.name, {"README.md": b"another history"})
    assert Mirrors(tmp_path).build(tmp_path / "data", "knee") == 1
    assert f"cannot fetch commit {source.commit} of {tmp_path / source.name}" in capsys.readouterr().err


def test_missing_git_is_reported(
    mirrors: Mirrors, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert mirrors.build(tmp_path, "knee") == 1
    assert "git is not installed" in capsys.readouterr().err


def test_output_that_is_a_file_is_reported(mirrors: Mirrors, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (tmp_path / "data").touch()
    assert mirrors.build(tmp_path / "data", "knee") == 1
    assert "writable folder" in capsys.readouterr().err


def test_concurrent_build_is_refused(mirrors: Mirrors, data: Path, capsys: pytest.CaptureFixture[str]):
    with locked(data / ".cache/lock"):
        assert mirrors.build(data, "knee") == 1
    assert "another process" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [["data", "knees"], ["knee"], ["knee", "chest"], ["data", "--mirror", "mirrors"]])
def test_usage_error_exits_with_2_and_writes_nothing(
    mirrors: Mirrors, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str]
):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match="2"):
        main(arguments)
    assert list(tmp_path.iterdir()) == []


def test_shuffle_order_is_fixed():
    """Published figures depend on it. The order is that of `printf split/a | sha256sum`, and so on."""
    assert "".join(shuffled("abcde", "split")) == "adbec"


@pytest.mark.parametrize("count", range(12))
def test_split_sizes_follow_the_weights_in_any_input_order(count: int):
    keys = [str(number) for number in range(count)]
    weights = {"empty": 0, "large": 7, "small": 1, "medium": 2}
    parts = random_split(keys, weights, "split")
    assert sorted(parts) == sorted(keys)
    assert parts == random_split(reversed(keys), weights, "split")
    sizes = Counter(parts.values())
    assert sizes["empty"] == 0
    assert all(abs(sizes[part] - count * weight / 10) <= 1 for part, weight in weights.items())
