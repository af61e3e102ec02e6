from dataclasses import replace

import pytest

from agent.catalogue.tables import Catalogue
from agent.data.splits import split_for_training
from agent.settings import Data
from datavector.artifacts.training_recipe import Recipe
from datavector.data import ImageDataset, ImageId, ImageRecord
from datavector.labels import Classes
from tests.agent.catalogue.catalogues import follow, record_training


@pytest.mark.parametrize("later", [range(300), range(60), range(30), range(50, 400)], ids=str)
@pytest.mark.parametrize("has_patient_ids", [True, False])
@pytest.mark.parametrize("renumbers", [False, True])
def test_test_patients_stay_out_of_training_when_patients_come_and_go(tmp_path, later, has_patient_ids, renumbers):
    catalogue = Catalogue()

    def train(numbers):
        names = reversed(numbers) if renumbers else numbers
        records = [
            ImageRecord(
                tmp_path / f"{name}.png",
                ("ab"[number % 2],),
                "",
                f"P{name}" * has_patient_ids,
                ids=(ImageId(str(number)),),
            )
            for number, name in zip(numbers, names, strict=True)
        ]
        follow(catalogue, records)
        images = split_for_training(ImageDataset(records, Classes("ab")), Data(path=tmp_path), 0, None, None, catalogue)
        record_training(catalogue, images, tmp_path)
        return {int(record.pixels[0]) for record in images.subset("test")}

    first = train(range(100))
    second = train(later)
    assert len(first) == 20
    assert second & set(range(100)) == first & set(later)
    assert train(later) == second, "a restart changes no split"


def test_test_split_that_objections_have_shrunk_costs_no_training_image(tmp_path):
    records = [
        ImageRecord(tmp_path / f"{number}.png", ("ab"[number % 2],), "", f"P{number}", ids=(ImageId(str(number)),))
        for number in range(50)
    ]
    catalogue = Catalogue()

    def split(listed):
        follow(catalogue, listed)
        return split_for_training(ImageDataset(listed, Classes("ab")), Data(path=tmp_path), 0, None, None, catalogue)

    first = split(records)
    record_training(catalogue, first, tmp_path)
    objectors = {record.label: record.group for record in first.subset("test")}.values()  # leaves 4 of each class
    second = split([record for record in records if record.group not in objectors])
    assert second.records == [record for record in first if record.group not in objectors]


def split_patients(folder, images_by_patient, marked=None, catalogue=None):
    """Split patients who have the images with these numbers. `marked` has the splits that the data give."""
    records = [
        ImageRecord(
            folder / f"{patient}-{image}.png",
            ("a",),
            (marked or {}).get((patient, image), ""),
            f"P{patient}",
            ids=(ImageId(str(image)),),
        )
        for patient, images in enumerate(images_by_patient)
        for image in images
    ]
    listed = ImageDataset(records, Classes("ab"))
    follow(catalogue or Catalogue(), records)
    images = split_for_training(listed, Data(path=folder), 0, Recipe(trains_on_validation=False), None, catalogue)
    assert {(record.path, record.group) for record in images} <= {(record.path, record.group) for record in records}
    return images


def count_leaks(images):
    return len({(record.pixels, record.split) for record in images}) - len({record.pixels for record in images})


CHAINS = [images for first in range(0, 100, 2) for images in ([first], [first, first + 1], [first + 1])]


@pytest.mark.parametrize("patients", [2 * [[n] for n in range(50)], 3 * [[n] for n in range(50)], CHAINS])
def test_patients_who_share_an_image_stay_together_in_a_full_test_split(tmp_path, patients):
    images = split_patients(tmp_path, patients)
    assert (count_leaks(images), 5 * len(images.subset("test"))) == (0, sum(map(len, patients)))
    catalogue = record_training(Catalogue(), images, tmp_path)
    assert split_patients(tmp_path, patients, catalogue=catalogue).records == images.records


def test_blank_image_joins_nobody(tmp_path):
    assert len(split_patients(tmp_path, [[number, "blank"] for number in range(50)]).subset("test")) == 20


def test_marked_test_patient_who_shares_an_image_with_training_is_left_out(tmp_path):
    images = split_patients(tmp_path, [[1, 3], [1, 2], [4]], marked={(0, 3): "test", (1, 1): "train", (2, 4): "test"})
    assert [(record.group, record.split) for record in images] == [("P1", "train"), ("P1", "train"), ("P2", "test")]


def test_split_of_an_older_release_stays_but_for_its_leaks(tmp_path):
    patients = [[number, 100 + number // 2] for number in range(100)]  # P0 shares an image with P1, P2 with P3
    listed = split_patients(tmp_path, patients)
    listed = replace(listed, records=[replace(record, split="") for record in listed])
    stored = listed.with_splits(validation=0.15, seed=0, test=0.2)
    catalogue = record_training(Catalogue(), stored, tmp_path)
    catalogue.note(joins_patients=False, joins_by_headers=False)
    images = split_patients(tmp_path, patients, catalogue=catalogue)
    assert images.subset("train", "val").records == stored.subset("train", "val").records
    held_out = {int(record.group[1:]) for record in stored.subset("test")}
    tested = {int(record.group[1:]) for record in images.subset("test")}
    assert tested == {number for number in held_out if number ^ 1 in held_out} != held_out
