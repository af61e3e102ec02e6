"""A patient who was used in training never enters the test split, however the dataset grows or moves."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.catalogue.roles import find_roles, may_be_recompressed, name_clues
from agent.catalogue.tables import Catalogue, Role
from agent.catalogue_file import editing_catalogue, is_history_whole, read_catalogue, read_history, update_catalogue
from agent.data.splits import assign_splits, choose_test_fraction
from agent.migrations import _hash_tail
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from datavector.artifacts.training_recipe import Recipe
from datavector.data import ImageDataset, ImageId, ImageRecord
from datavector.data.image_identity import ANY_INPUT, KnownFiles
from datavector.labels import Classes
from datavector.utils.fs import write_json
from tests.agent.catalogue import catalogues
from tests.agent.catalogue.catalogues import follow
from tests.agent.conftest import DAMAGED_JSON, make_agent_settings

CLASSES = Classes("abc")


def make_records(root: Path, patients: int) -> list[ImageRecord]:
    """Return one record per patient, with `patients` patients in each class."""
    return [
        ImageRecord(
            root / label / f"{number}" / "1.jpg", (label,), "", f"{label}{number}", ids=(ImageId(f"{label}{number}"),)
        )
        for label in CLASSES
        for number in range(patients)
    ]


def split(images: ImageDataset, settings: AgentSettings, recipe: Recipe) -> ImageDataset:
    catalogue = read_catalogue(StateFolder(settings.state))
    follow(catalogue, images)
    return assign_splits(images, settings, recipe, catalogue)


def split_records(records: list[ImageRecord], settings: AgentSettings) -> dict[str, list[ImageRecord]]:
    images = split(ImageDataset(records, CLASSES), settings, Recipe(trains_on_validation=False))
    return {name: [*images.subset(name).records] for name in ("train", "val", "test")}


def store_training(settings: AgentSettings, images: ImageDataset) -> None:
    with editing_catalogue(StateFolder(settings.state)) as catalogue:
        catalogues.record_training(catalogue, images, settings.require_data().folder)


def record_training(settings: AgentSettings, records: list[ImageRecord]) -> dict[str, list[ImageRecord]]:
    """Split the records, record the training and validation splits, and return all splits."""
    splits = split_records(records, settings)
    store_training(settings, ImageDataset(splits["train"] + splits["val"]))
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


def history_of(trained: str, held_out: str = "", history: Catalogue | None = None) -> Catalogue:
    images = ImageDataset(patients(trained, "train") + patients(held_out, "test"))
    return catalogues.record_training(history or Catalogue(), images)


def find_splits(history: Catalogue, export: str) -> list[set[str]]:
    """Return who counts as trained, and who as held out."""
    follow(history, patients(export))
    roles = find_roles(history, patients(export), Path())
    return [{name for name in roles if roles[name] in side} for side in ((Role.TRAINED, Role.TWIN), (Role.HELD_OUT,))]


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
    assert find_splits(history_of("A:ax B:b", "C:cx D:d"), current) == [*map(set, expected)]


def test_running_numbers_that_move_up_at_the_end_keep_the_test_split() -> None:
    history = history_of("1:a 2:b 3:c 4:d 5:e 7:g", "6:f")
    assert find_splits(history, "1:a 2:b 3:c 4:d 5:f 6:g")[1] == {"5"}


def test_history_keeps_a_new_pseudonym_after_the_image_is_gone() -> None:
    history = history_of("A:a B:b")
    follow(history, patients("E:a F:b"))
    assert find_splits(history, "E:n")[0] == {"E"}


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
    assert may_be_recompressed(follow(history_of("A:abc B:d C:e"), patients(current))) != is_whole


def test_rolling_export_keeps_the_history_complete_but_mends_no_incomplete_one() -> None:
    months = [f"{pixels.upper()}:{pixels}" for pixels in "abcdefghij"]
    history = Catalogue()
    for first in range(7):
        export = " ".join(months[first : first + 4])
        assert is_history_whole(follow(history, patients(export)))
        history_of(export, history=history)
    assert find_splits(history, "A:z J:j N:n")[0] == {"A", "J"}
    history.note(whole=False)
    assert not is_history_whole(follow(history, patients(export)))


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
    images, held_out = ([*name_clues([record], tmp_path), _hash_tail(record.path)] for record in (trained, tested))
    write_json(tmp_path / "taught.json", {"format": "datavector-taught/1", "images": images, "held_out": held_out})
    listed = write("213", 3 * [""]).identified(ANY_INPUT)
    catalogue = read_catalogue(state)
    update_catalogue(state, catalogue, listed, KnownFiles(), tmp_path)
    assert [*find_roles(catalogue, listed).values()] == [Role.TRAINED, Role.HELD_OUT, Role.UNKNOWN]


@pytest.mark.parametrize("content", DAMAGED_JSON)
def test_corrupt_history_file_reads_as_empty_and_incomplete(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "taught.json").write_bytes(content)
    assert not read_catalogue(StateFolder(tmp_path)).images
    assert not read_history(StateFolder(tmp_path)).whole


def test_patient_trained_under_new_recipe_is_not_tested_under_older_recipe(tmp_path: Path) -> None:
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    records = make_records(tmp_path / "data", 1000)
    images = split(ImageDataset(records, CLASSES), settings, Recipe())
    store_training(settings, images.subset("train"))
    assert len(images.subset("test")) == 399
    assert split_records(records, settings)["test"] == images.subset("test").records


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
    before = split(first, settings, recipe)
    fraction = choose_test_fraction(first, settings.require_data(), recipe, state)
    state.training.mkdir(parents=True)
    state.test_split_marker.write_text(str(fraction))
    store_training(settings, before.subset("train"))
    kept = {*before.subset("test")} & {*split(doubled, settings, recipe).subset("test")}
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
    catalogues.note(StateFolder(tmp_path), joins_patients=False, joins_by_headers=False)
    settings = make_agent_settings(tmp_path, tmp_path / "data")
    records = [replace(record, ids=(ImageId(record.group, "tags"),)) for record in make_records(tmp_path / "data", 30)]
    before = split_records(records, settings)
    twin, *others = before["test"]
    records = [
        replace(record, ids=before["train"][0].ids) if record.path == twin.path else record for record in records
    ]
    assert split_records(records, settings)["test"] == others
