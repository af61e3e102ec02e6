import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.catalogue.tables import Catalogue
from agent.data.splits import split_for_training
from agent.settings import AgentSettings, Data
from datavector.base_creation.warm_start import read_labelled_split
from datavector.data import CheckResult, ImageDataset, ManifestOptions, check_dataset
from datavector.labels import Classes
from datavector_trials.simulation.inputs.partition import Sources, read_partition
from tests.agent.catalogue.catalogues import record_training
from tests.agent.data.checking import INPUT
from tests.files.dicom import write_dicom

OPTIONS = ManifestOptions(classes=Classes("ab"))
PERSONS = range(60)


def noise(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, 255, (16, 16), dtype=np.uint8)


def split(images: ImageDataset, catalogue: Catalogue | None = None) -> ImageDataset:
    return split_for_training(images.identified(INPUT), Data(path=images.source), 0, None, None, catalogue)


def check(folder: Path) -> CheckResult:
    return check_dataset(folder, OPTIONS, INPUT, split=split, max_unusable=0.05)


def divide(route: str, folder: Path) -> tuple[set[str], set[str]]:
    """Return the stems of the training files and of the test files."""
    if route == "agent":
        images = split(ImageDataset.read(folder, OPTIONS))
        parts = images.subset("train", "val"), images.subset("test")
    elif route == "base create":
        records = read_labelled_split(folder, OPTIONS, INPUT).records
        held_out = ImageDataset([record for record in records if record.split != "train"])
        test_set = held_out.subset("test") or held_out  # a given test split comes on top of the chosen images
        parts = {*records} - {*test_set}, test_set
    else:
        settings = AgentSettings.model_construct(data=Data(path=folder))
        partition = read_partition(Sources([folder], num_hospitals=2), OPTIONS, settings)
        listed = (record for records in partition.hospitals.values() for record in records)
        parts = [record for record in listed if record.split != "test"], partition.test
    training, test = ({record.path.stem for record in part} for part in parts)
    return training, test


def write_visits(folder: Path, header=lambda person, _: {"PatientID": f"P{person}"}, tested=None) -> None:
    """Write two visits of each person, which the manifest calls patients. It marks the files `tested`, if given."""
    rows = ["file,label,patient,split"]
    for person in PERSONS:
        for visit in range(2):
            name = f"{person}-{visit}"
            write_dicom(folder / f"{name}.dcm", noise(2 * person + visit), **header(person, visit))
            given = "" if tested is None else "test" if name in tested else "train"
            rows.append(f"{name}.dcm,{'ab'[person % 2]},V{len(rows)},{given}")
    (folder / "manifest.csv").write_text("\n".join(rows))


def persons(stems: set[str]) -> set[str]:
    return {stem.partition("-")[0] for stem in stems}


def write_copies(folder: Path, copy_count: int, suffix: str = ".png") -> None:
    """Write 60 training images and 20 test images, of which the first are copies."""
    for number in range(80):
        part = "train" if number < 60 else "test"
        is_copy = 0 <= number - 60 < copy_count
        path = folder / part / "ab"[number % 2] / f"P{number}" / f"{number}{suffix if is_copy else '.png'}"
        path.parent.mkdir(parents=True)
        Image.fromarray(noise(number - 60 * is_copy)).save(path)


routes = pytest.mark.parametrize("route", ["agent", "base create", "simulate"])


@routes
@pytest.mark.parametrize("second_id", ["{}", "00{}"])
def test_new_split_keeps_the_visits_of_a_person_together(tmp_path, route, second_id):
    write_visits(tmp_path, lambda person, visit: {"PatientID": (second_id if visit else "{}").format(100 + person)})
    training, test = divide(route, tmp_path)
    assert len(training | test) == 120
    assert len(test) >= 20
    assert persons(training).isdisjoint(persons(test))


@routes
def test_given_split_loses_the_test_visits_of_persons_who_train(tmp_path, route):
    whole = {f"{person}-{visit}" for person in range(12) for visit in range(2)}
    write_visits(tmp_path, tested={*whole, "20-0", "21-1"})
    assert divide(route, tmp_path)[1] == whole


@routes
@pytest.mark.parametrize(
    "header",
    [
        lambda person, _: {"PatientID": "4711"},
        lambda person, _: {"PatientID": "4711" if person % 3 == 0 else f"P{person}"},
        lambda person, _: {"PatientID": f"P{person % 30}", "PatientBirthDate": f"19{person:02}0101", "PatientSex": "F"},
    ],
    ids=["one ID for all", "one ID for many", "numbering restarts"],
)
def test_ids_of_an_anonymiser_cost_no_test_image(tmp_path, route, header):
    tested = {f"{person}-{visit}" for person in range(12) for visit in range(2)}
    write_visits(tmp_path, header, tested)
    assert divide(route, tmp_path)[1] == tested


def test_stored_split_moves_no_image_and_tests_no_person_who_trains(tmp_path):
    write_visits(tmp_path / "data")
    listed = ImageDataset.read(tmp_path / "data", OPTIONS).identified(INPUT)
    stored = listed.with_splits(validation=0.15, seed=0, test=0.2, train_on_validation=True)
    catalogue = record_training(Catalogue(), stored, tmp_path)
    catalogue.note(joins_by_headers=False)
    images = split(listed, catalogue)
    assert images.subset("train").records == stored.subset("train").records
    trained = persons({record.path.stem for record in stored.subset("train")})
    sound = [record for record in stored.subset("test") if not persons({record.path.stem}) & trained]
    assert images.subset("test").records == sound != stored.subset("test").records


@routes
def test_copies_of_training_images_leave_the_test_split(tmp_path, route):
    write_copies(tmp_path, 4)
    assert divide(route, tmp_path) == ({*map(str, range(60))}, {*map(str, range(64, 80))})


def test_agent_chooses_a_test_split_if_the_given_one_has_only_copies(tmp_path):
    write_copies(tmp_path, 20)
    result = check(tmp_path)
    assert result.verdict != "failed"
    assert [remark.text.split(",")[0] for remark in result.remarks if remark.kind == "splits"] == [
        "Not used: 20 test images"
    ]
    training, test = divide("agent", tmp_path)
    assert (len(training), len(test)) == (48, 12)


@pytest.mark.parametrize(("copy_count", "faults"), [(1, []), (2, ["copies in the test split"])])
def test_many_copies_in_another_format_are_a_fault(tmp_path, copy_count, faults):
    write_copies(tmp_path, copy_count, ".bmp")
    assert [remark.kind for remark in check(tmp_path).remarks if remark.severity == "fault"] == faults


def test_copy_with_another_label_stays_a_fault(tmp_path):
    write_copies(tmp_path, 0)
    shutil.copy(tmp_path / "train/a/P0/0.png", tmp_path / "test/b/P61/61.png")
    assert [remark.kind for remark in check(tmp_path).remarks if remark.severity == "fault"] == ["two labels"]


def write_sides(folder: Path, tested: str = "") -> None:
    """Write an image of each side of each person. The right sides of the persons `tested` are marked as test."""
    rows = ["file,label,patient,split"]
    for person in PERSONS:
        for number, side in enumerate("LR"):
            Image.fromarray(noise(2 * person + number)).save(folder / f"{person}-{side}.png")
            is_test = f"{person}-{side}" in tested.split()
            rows.append(f"{person}-{side}.png,{'ab'[person % 2]},{person}_{side},{'test' * is_test}")
    (folder / "manifest.csv").write_text("\n".join(rows))


@pytest.mark.parametrize("route", ["agent", "base create", "simulate"])
def test_both_sides_of_a_patient_get_one_split(tmp_path: Path, route: str) -> None:
    write_sides(tmp_path)
    training, test = divide(route, tmp_path)
    assert test
    assert {name[:-2] for name in training}.isdisjoint(name[:-2] for name in test)


@pytest.mark.parametrize("route", ["agent", "simulate"])
def test_test_patient_whose_other_side_trains_is_left_out(tmp_path: Path, route: str) -> None:
    both_sides = {f"{person}-{side}" for person in range(10) for side in "LR"}
    write_sides(tmp_path, " ".join([*both_sides, "10-R"]))
    training, test = divide(route, tmp_path)
    assert (test, {"10-L", "10-R"} & training) == (both_sides, {"10-L"})
