"""An erased patient is found in each export, and nobody else is."""

import random

import numpy as np
import pytest
from PIL import Image

from agent.data.patient_record import PatientRecord
from agent.patient.exclusion import Exclusion
from datavector.data import ImageDataset, ImageRecord
from datavector.data.image_identity import ANY_INPUT

BLANK = 0
ERASED = 5
OTHERS = {f"p{number}": [number] for number in range(1, 21) if number != ERASED}


@pytest.fixture
def excluded(tmp_path):
    """A function that takes an export, as {ID: numbers of images}, and returns the IDs that are left out.

    Before, patient p5 was erased, who had image 5.
    """
    record = PatientRecord()

    def read(export):
        records = []
        for patient, numbers in export.items():
            for number in numbers:
                pixels = np.random.default_rng(number).integers(256, size=(8, 8), dtype=np.uint8) * (number != BLANK)
                Image.fromarray(pixels).save(path := tmp_path / f"{patient}-{number}.png")
                records.append(ImageRecord(path, ("a",), group=patient))
        return ImageDataset(records).identified(ANY_INPUT)

    def excluded(export):
        return export.keys() - {image.group for image in record.without_erased(read(export))}

    record.add_patients(read(OTHERS | {"p5": [ERASED]}).records)
    digest = record.digest("p5")
    spellings, images, _ = record.patients[digest]
    record.exclusions = [Exclusion(erasure="a", named={digest}, ids={digest}, spellings=spellings, images=images)]
    return excluded


@pytest.mark.parametrize("patient", [{"p5": [ERASED]}, {"p5": [50]}, {"P-005": [50]}, {"other": [ERASED, 50]}], ids=str)
def test_patient_is_found_by_id_spelling_or_pixels(excluded, patient):
    assert excluded(OTHERS | patient) == patient.keys()


def test_ids_and_images_that_were_once_the_patients_stay_excluded(excluded):
    excluded(OTHERS | {"other": [ERASED, 50]})
    assert excluded(OTHERS | {"other": [51], "third": [50], "p5": [52]}) == {"other", "third", "p5"}


@pytest.mark.parametrize(("image", "sharers"), [(BLANK, 1), (BLANK, 8), (60, 5)])
def test_shared_blank_excludes_nobody_else(excluded, image, sharers):
    excluded(OTHERS | {"p5": [ERASED, image]})
    sharing = {patient: [*OTHERS[patient], image] for patient in [*OTHERS][:sharers]}
    assert excluded(OTHERS | sharing | {"p5": [ERASED, image]}) == {"p5"}
    assert excluded(OTHERS | sharing) == set()


def test_patient_is_found_anew_whenever_the_ids_are_shuffled(excluded):
    rng = random.Random(0)
    for _ in range(12):
        numbers = rng.sample(range(1, 21), 20)
        export = {f"p{position}": [number] for position, number in enumerate(numbers, 1)}
        assert excluded(export) == {f"p{numbers.index(ERASED) + 1}"}


@pytest.mark.parametrize("last", [7, 20], ids=["a few move up", "most move up"])
def test_id_that_renumbering_gives_to_the_next_patient_is_free(excluded, last):
    export = {f"p{number - (ERASED < number <= last)}": [number] for number in range(1, 21) if number != ERASED}
    assert excluded(export) == set()
    assert excluded(export | {"p99": [ERASED]}) == {"p99"}


def test_two_swapped_ids_do_not_free_the_patients(excluded):
    swapped = OTHERS | {"p1": [2], "p2": [1]}
    excluded(swapped)
    assert excluded(swapped | {"p5": [50]}) == {"p5"}


def test_record_that_is_merged_into_the_patients_is_excluded(excluded):
    assert excluded({name: images for name, images in OTHERS.items() if name != "p6"} | {"p5": [6]}) == {"p5"}
