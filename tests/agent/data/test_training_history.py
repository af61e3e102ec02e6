"""A patient who was used in training never enters the test split, however the dataset grows or moves."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.data.splits import assign_splits, choose_test_fraction
from agent.data.training_history import TrainingHistory
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from datavector.artifacts.training_recipe import CNN_RECIPE, full_fine_tuning_recipe
from datavector.data import ImageDataset, ImageRecord
from datavector.labels import Classes
from tests.agent.conftest import DAMAGED_JSON, make_agent_settings

CLASSES = Classes("abc")


def make_records(root: Path, patients: int) -> list[ImageRecord]:
    """Return one record per patient, with `patients` patients in each class."""
    return [
        ImageRecord(root / label / f"{number}" / "1.jpg", (label,), "", f"{label}{number}")
        for label in CLASSES
        for number in range(patients)
    ]


def split_records(records: list[ImageRecord], settings: AgentSettings) -> dict[str, list[ImageRecord]]:
    images = assign_splits(ImageDataset(records, CLASSES), settings, CNN_RECIPE)
    return {name: [*images.subset(name).records] for name in ("train", "val", "test")}


def record_training(settings: AgentSettings, records: list[ImageRecord]) -> dict[str, list[ImageRecord]]:
    """Split the records, add the training and validation splits to the history, and return all splits."""
    splits = split_records(records, settings)
    state = StateFolder(settings.state)
    TrainingHistory.read(state).after_training(
        splits["train"] + splits["val"], settings.require_data().folder, "0" * 64
    ).write(state)
    return splits


def test_trained_patients_never_enter_test_split_as_dataset_grows(tmp_path: Path) -> None:
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    trained = set[str]()
    tested = []
    for patients in (20, 30, 40, 60, 90):
        splits = record_training(settings, make_records(tmp_path / "data", patients))
        tested.append({record.group for record in splits["test"]})
        trained |= {record.group for record in splits["train"] + splits["val"]}
        assert not tested[-1] & trained
        assert record_training(settings, make_records(tmp_path / "data", patients)) == splits, (
            "a restart keeps the splits"
        )
    assert [len(patient_ids) for patient_ids in tested] == [0, 18, 24, 36, 54]


def test_trained_images_stay_out_of_test_split_after_move_and_new_patient_ids(tmp_path: Path) -> None:
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    moved = make_agent_settings(tmp_path, tmp_path / "elsewhere")
    (tmp_path / "data").mkdir()
    (tmp_path / "elsewhere").mkdir()
    before = record_training(settings, make_records(tmp_path / "data", 40))
    renamed = [replace(record, group=f"P{record.group}") for record in make_records(tmp_path / "elsewhere", 60)]
    after = split_records(renamed, moved)
    trained = {record.group for record in before["train"] + before["val"]}
    assert after["test"]
    assert not {record.group.removeprefix("P") for record in after["test"]} & trained


def write_images(folder: Path, names: Sequence[str]) -> list[ImageRecord]:
    """Write one image per patient. The pixels depend on the position in `names`, not on the name."""
    records = []
    for number, name in enumerate(names):
        path = folder / f"{name}.png"
        pixels = np.random.default_rng(number).integers(0, 255, (8, 8, 3), np.uint8)
        path.parent.mkdir(exist_ok=True)
        Image.fromarray(pixels).save(path)
        records.append(ImageRecord(path, (CLASSES[number % 3],), "", name))
    return records


def test_history_recognizes_renamed_images_by_content(tmp_path: Path) -> None:
    history = TrainingHistory.read(StateFolder(tmp_path)).after_training(
        write_images(tmp_path / "old", ["P1", "P2"]), tmp_path / "old", "0" * 64
    )
    renamed = write_images(tmp_path / "new", ["X7", "X8", "X9"])
    assert [history.contains(record, tmp_path / "new") for record in renamed] == [True, True, False]
    assert not history.has_removed_images(renamed, tmp_path / "new")
    assert history.has_removed_images(renamed[1:], tmp_path / "new")


def test_removal_of_image_with_trailing_zeros_is_detected(tmp_path: Path) -> None:
    records = write_images(tmp_path / "data", ["P1", "P2"])
    with records[0].path.open("ab") as file:
        file.write(bytes(1 << 15))
    history = TrainingHistory.read(StateFolder(tmp_path)).after_training(records, tmp_path / "data", "0" * 64)
    assert history.has_removed_images(records[1:], tmp_path / "data")
    assert not history.has_removed_images(records, tmp_path / "data")


def test_removed_images_are_reported_until_withdrawal(tmp_path: Path) -> None:
    records = write_images(tmp_path / "data", ["P1", "P2", "P3"])
    state = StateFolder(tmp_path)
    TrainingHistory.read(state).after_training(records, tmp_path / "data", "0" * 64).write(state)
    assert TrainingHistory.read(state).has_removed_images(records[1:], tmp_path / "data")
    assert not TrainingHistory.read(state).has_removed_images(records, tmp_path / "data")
    after = TrainingHistory.read(state).after_withdrawal().after_training(records[1:], tmp_path / "data", "1" * 64)
    assert not after.has_removed_images(records[1:], tmp_path / "data")
    assert after.contains(records[0], tmp_path / "data"), "other hospitals' models may have learned from it"


@pytest.mark.parametrize("content", DAMAGED_JSON)
def test_corrupt_history_file_reads_as_empty_and_incomplete(tmp_path: Path, content: bytes) -> None:
    StateFolder(tmp_path).training_history.write_bytes(content)
    history = TrainingHistory.read(StateFolder(tmp_path))
    assert not history.images
    assert not history.whole


def test_patient_trained_under_new_recipe_is_not_tested_under_older_recipe(tmp_path: Path) -> None:
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    records = make_records(tmp_path / "data", 1000)
    split = assign_splits(ImageDataset(records, CLASSES), settings, full_fine_tuning_recipe(any_orientation=False))
    state = StateFolder(settings.state)
    TrainingHistory.read(state).after_training(split.subset("train"), tmp_path / "data", "0" * 64).write(state)
    assert len(split.subset("test")) == 399
    assert split_records(records, settings)["test"] == split.subset("test").records


def test_trained_patient_later_marked_as_test_is_excluded_from_all_splits(tmp_path: Path) -> None:
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    records = make_records(tmp_path / "data", 30)
    before = record_training(settings, records)
    marked = {before["train"][0].group, before["test"][0].group}
    after = split_records(
        [replace(record, split="test") if record.group in marked else record for record in records], settings
    )
    assert after["test"] == before["test"][:1]
    assert not marked & {record.group for record in after["train"] + after["val"]}


def test_limited_test_split_keeps_its_patients_when_the_data_double(tmp_path: Path) -> None:
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    recipe = full_fine_tuning_recipe(any_orientation=False)
    state = StateFolder(settings.state)
    first, doubled = (ImageDataset(make_records(tmp_path / "data", count), CLASSES) for count in (1000, 2000))
    before = assign_splits(first, settings, recipe)
    fraction = choose_test_fraction(first, settings.require_data(), recipe, state)
    state.training.mkdir(parents=True)
    state.test_split_marker.write_text(str(fraction))
    TrainingHistory.read(state).after_training(before.subset("train"), tmp_path / "data", "0" * 64).write(state)
    kept = {*before.subset("test")} & {*assign_splits(doubled, settings, recipe).subset("test")}
    assert len(kept) > 0.9 * len(before.subset("test"))


def test_splits_that_share_patients_stay_the_same_after_training(tmp_path: Path) -> None:
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    records = [
        replace(record, path=record.path.with_stem(split), split=split)
        for record in make_records(tmp_path / "data", 20)
        for split in ("train", "val", "test")
    ]
    assert record_training(settings, records) == split_records(records, settings)
