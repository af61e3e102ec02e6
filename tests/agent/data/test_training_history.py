"""A patient who was used in training never enters the test split, however the dataset grows or moves."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.data.file_digests import FileDigests, file_tails
from agent.data.patient_recognition import Role
from agent.data.splits import assign_splits, choose_test_fraction
from agent.data.training_history import EMPTY, TrainingHistory
from agent.migrations import read_history
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import Input
from datavector.artifacts.training_recipe import Recipe
from datavector.data import ImageDataset, ImageId, ImageRecord
from datavector.data.image_identity import short_digest
from datavector.labels import Classes
from datavector.utils.fs import write_json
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
    images = assign_splits(ImageDataset(records, CLASSES), settings, Recipe(trains_on_validation=False))
    return {name: [*images.subset(name).records] for name in ("train", "val", "test")}


def record_training(settings: AgentSettings, records: list[ImageRecord]) -> dict[str, list[ImageRecord]]:
    """Split the records, add the training and validation splits to the history, and return all splits."""
    splits = split_records(records, settings)
    state = StateFolder(settings.state)
    TrainingHistory.read(state).after_training(
        ImageDataset(splits["train"] + splits["val"]), settings.require_data().folder, "0" * 64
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


def patients(text: str, split: str = "") -> list[ImageRecord]:
    """Each word is PATIENT:PIXELS, with a character for each image."""
    words = (word.split(":") for word in text.split())
    return [
        ImageRecord(Path(f"{patient}{pixels}.png"), ("a",), split, patient, ids=(ImageId(pixels),))
        for patient, images in words
        for pixels in images
    ]


def history_of(trained: str, held_out: str = "", history: TrainingHistory = EMPTY) -> TrainingHistory:
    return history.after_training(
        ImageDataset(patients(trained, "train") + patients(held_out, "test")), Path(), trained
    )


EXPORTS = {  # after a training on A:ax B:b that held out C:cx D:d; then who counts as trained, and as held out
    "new pseudonyms": ("E:ax F:b G:cx H:d I:i", "EF", "GH"),
    "the same pseudonyms for other patients": ("D:ax C:b B:cx A:d", "CD", "AB"),
    "an objector's pseudonym passes on": ("D:ax B:cx C:d", "D", "BC"),
    "a new image under a new pseudonym": ("E:an F:b G:cm H:d", "EF", "GH"),
    "transcoded images": ("A:1 B:2 C:3 D:4", "AB", "CD"),
    "two patients are one": ("A:ax C:cx D:bd", "AD", "C"),
    "a test image is of a trained patient who has no other": ("A:ax B:d C:cx", "AB", "C"),
    "a blank image marks nobody": ("A:ax B:b C:cx D:dx E:ex", "AB", "CD"),
    "a second export lies beside the first": ("A:ax B:b C:cx D:d E:ax F:b G:cx H:d", "ABEF", "CDGH"),
}


@pytest.mark.parametrize("export", EXPORTS)
def test_history_recognises_patients_by_their_images(export: str) -> None:
    current, *expected = EXPORTS[export]
    splits = history_of("A:ax B:b", "C:cx D:d").find_splits(patients(current), Path())
    assert [{path.name[0] for path, _ in images} for images in splits] == [*map(set, expected)]


def test_running_numbers_that_move_up_at_the_end_keep_the_test_split() -> None:
    history = history_of("1:a 2:b 3:c 4:d 5:e 7:g", "6:f")
    assert history.find_splits(patients("1:a 2:b 3:c 4:d 5:f 6:g"), Path())[1] == {(Path("5f.png"), 0)}


def test_history_keeps_a_new_pseudonym_after_the_image_is_gone() -> None:
    history, _ = history_of("A:a B:b").follow(patients("E:a F:b"))
    assert history.find_splits(patients("E:n"), Path())[0] == {(Path("En.png"), 0)}


@pytest.mark.parametrize(
    ("current", "is_whole"),
    [
        ("A:abc B:d N:n", True),
        ("A:abc", True),
        ("A:123 B:4 C:5", True),
        ("A:a B:d C:e N:n", True),
        ("A:abc N:n", True),
        ("X:abc N:n", False),
        ("A:abc N:n O:o P:p Q:q R:r", False),
        (":abc :n", False),
        ("A:123 N:4 M:5", False),
    ],
)
def test_history_is_incomplete_if_over_a_fifth_vanish_and_unknown_patients_appear(current: str, is_whole: bool) -> None:
    history, _ = history_of("A:abc B:d C:e").follow(patients(current))
    assert history.whole == is_whole


def test_rolling_export_keeps_the_history_complete_but_mends_no_incomplete_one() -> None:
    months = [f"{pixels.upper()}:{pixels}" for pixels in "abcdefghij"]
    history = EMPTY
    for first in range(7):
        export = " ".join(months[first : first + 4])
        history = history_of(export, history=history.follow(patients(export))[0])
    assert history.whole
    assert history.find_splits(patients("A:z J:j N:n"), Path())[0] == {(Path("Az.png"), 0), (Path("Jj.png"), 0)}
    assert not history.model_copy(update={"whole": False}).follow(patients(export))[0].whole


def test_removed_images_are_reported_until_withdrawal() -> None:
    history = history_of("A:a B:b C:c")
    assert history.has_removed_images(patients("A:b B:c C:n"))
    assert not history.has_removed_images(patients("X:a Y:b Z:c"))
    after = history_of("B:b C:c", history=history.after_withdrawal())
    assert not after.has_removed_images(patients("B:b C:c"))
    assert after.find_splits(patients("X:a"), Path())[0], "other hospitals' models may have learned from it"


def test_older_history_gains_the_pixels_of_renamed_files(tmp_path: Path) -> None:
    def write(names: str, splits: Sequence[str]) -> ImageDataset:
        records = [
            ImageRecord(tmp_path / f"{name}.png", ("a",), split) for name, split in zip(names, splits, strict=True)
        ]
        for number, record in enumerate(records):
            Image.fromarray(np.random.default_rng(number).integers(0, 255, (8, 8, 3), np.uint8)).save(record.path)
        return ImageDataset(records)

    state = StateFolder(tmp_path)
    trained, tested = write("12", ["train", "test"]).records
    files = FileDigests(tmp_path)
    old = {
        "format": "datavector-taught/1",
        "images": [*files.of([trained])],
        "held_out": [*files.of([tested])],
        "unrevoked": [f"{short_digest('file', '1.png')}={tail}" for tail in file_tails([trained])],
    }
    write_json(state.training_history, old)
    records = write("213", 3 * [""]).identified(Input(8, (0.5,) * 3, (0.5,) * 3)).records
    history, recognition = read_history(state, records, tmp_path).follow(records)
    assert [recognition.records(role) for role in (Role.TRAINED, Role.HELD_OUT)] == [records[:1], records[1:2]]
    assert (history.has_removed_images(records), history.has_removed_images(records[1:])) == (False, True)


@pytest.mark.parametrize("content", DAMAGED_JSON)
def test_corrupt_history_file_reads_as_empty_and_incomplete(tmp_path: Path, content: bytes) -> None:
    StateFolder(tmp_path).training_history.write_bytes(content)
    history = TrainingHistory.read(StateFolder(tmp_path))
    assert not history.images
    assert not history.whole


def test_patient_trained_under_new_recipe_is_not_tested_under_older_recipe(tmp_path: Path) -> None:
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    records = make_records(tmp_path / "data", 1000)
    split = assign_splits(ImageDataset(records, CLASSES), settings, Recipe())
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
    recipe = Recipe()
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


def test_patient_with_only_a_copy_of_a_training_image_is_in_no_older_test_split(tmp_path: Path) -> None:
    TrainingHistory(format="datavector-taught/1").write(StateFolder(tmp_path))
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    records = [replace(record, ids=(ImageId(record.group, "tags"),)) for record in make_records(tmp_path / "data", 30)]
    before = split_records(records, settings)
    twin, *others = before["test"]
    records = [
        replace(record, ids=before["train"][0].ids) if record.path == twin.path else record for record in records
    ]
    assert split_records(records, settings)["test"] == others
