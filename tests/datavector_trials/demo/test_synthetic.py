import csv
import hashlib
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from datavector.artifacts.base_model import Input
from datavector.data import ImageDataset
from datavector.data.decode import decode
from datavector.errors import UsageError
from datavector.labels import Classes
from datavector_trials.demo import sources
from datavector_trials.demo.images.lesions import LABELS
from datavector_trials.demo.images.synthetic import hospital_look, hospital_name
from tests.datavector.data.index.manifests import read_records
from tests.files.lesions import synthesise

INPUT = Input(48, (0.5,) * 3, (0.5,) * 3)
SMALL = {"hospitals": 3, "images": 15, "test_images": 10, "size": 48}


def digests(folder: Path) -> dict[str, str]:
    return {
        path.relative_to(folder).as_posix(): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(folder.rglob("*"))
        if path.is_file()
    }


@pytest.fixture(scope="module")
def manifest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return synthesise(tmp_path_factory.mktemp("small"), **SMALL)


def test_synthetic_manifest_assigns_images_to_hospitals(manifest: Path) -> None:
    with manifest.open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert Counter((row["split"], row["hospital"]) for row in rows) == {
        ("train", "north"): 15,
        ("train", "south"): 15,
        ("train", "east"): 15,
        ("test", "north"): 10,
        ("test", "south"): 10,
        ("test", "east"): 10,
    }


def test_synthetic_folder_and_manifest_load_as_valid_dataset(manifest: Path) -> None:
    records = read_records(manifest)
    assert read_records(manifest.parent) == records
    counts = ImageDataset(records, Classes(LABELS)).summary().raise_for_faults().counts
    assert min(counts["train"].values()) >= 3
    assert all(decode(record.path, INPUT).shape == (48, 48, 3) for record in records)


def test_synthetic_images_are_identical_for_any_worker_count(manifest: Path, tmp_path: Path) -> None:
    synthesise(tmp_path / "again", **SMALL, threads=2)
    assert digests(tmp_path / "again") == digests(manifest.parent)


def test_different_seed_changes_images_and_hospital_appearance(manifest: Path, tmp_path: Path) -> None:
    synthesise(tmp_path, **SMALL, seed=1)
    before = set(digests(manifest.parent).values())
    after = set(digests(tmp_path).values())
    assert not before & after
    assert hospital_look(0, 0) != hospital_look(1, 0)


def test_adding_hospitals_leaves_existing_training_images_unchanged(manifest: Path, tmp_path: Path) -> None:
    synthesise(tmp_path, **{**SMALL, "hospitals": 6, "test_images": 0})
    after = digests(tmp_path)
    assert {name: digest for name, digest in digests(manifest.parent).items() if name.startswith("train/")}.items() <= (
        after.items()
    )
    assert any("hospital-6" in name for name in after)


def test_synthetic_hospitals_differ_in_skin_tone() -> None:
    tones = [hospital_look(0, number).tone for number in range(4)]
    assert max(tones) - min(tones) > 0.1
    assert all(sum(hospital_look(0, number).weights) == pytest.approx(1) for number in range(4))
    assert [hospital_name(number) for number in (0, 3, 4)] == ["north", "west", "hospital-5"]


def test_synthetic_lesion_is_darker_than_surrounding_skin(manifest: Path) -> None:
    centres = []
    corners = []
    for record in read_records(manifest):
        pixels = decode(record.path, INPUT).astype(float)
        centres.append(pixels[18:30, 18:30].mean())
        corners.append(pixels[:5, 18:30].mean())
    assert np.mean(centres) < np.mean(corners) - 15


def test_progress_callback_is_called_for_every_image(tmp_path: Path) -> None:
    steps: list[tuple[int, int]] = []
    synthesise(tmp_path, hospitals=1, images=4, test_images=2, size=32, progress=lambda *step: steps.append(step))
    assert steps == [(number, 6) for number in range(1, 7)]


@pytest.mark.parametrize("options", [{"hospitals": 0}, {"images": 0}, {"size": 8}, {"test_images": -1}])
def test_synthesise_rejects_invalid_counts_and_size(tmp_path: Path, options: dict[str, int]) -> None:
    with pytest.raises(UsageError, match="cannot be drawn"):
        synthesise(tmp_path, **options)


def test_two_demo_hospitals_cover_all_classes_only_together(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "TEST_IMAGES_PER_HOSPITAL", 5)
    monkeypatch.setattr(sources, "REFERENCE_IMAGES", 5)
    monkeypatch.setattr(sources, "available_cores", lambda: 1)
    images = sources.generate_images(tmp_path, num_hospitals=2, images_per_hospital=6, seed=0)

    north, south = (images.training_images(name) for name in ("north", "south"))
    assert Counter(record.label for record in north) == dict.fromkeys(LABELS[:3], 2)
    assert Counter(record.label for record in south) == dict.fromkeys(LABELS[2:], 2)
    assert Counter(record.label for record in images.reference) == dict.fromkeys(LABELS, 1)
    assert Counter(record.label for record in images.test) == dict.fromkeys(LABELS, 2)
    paths = [record.path for record in (*north, *south, *images.reference, *images.test)]
    assert len(set(paths)) == len(paths)
