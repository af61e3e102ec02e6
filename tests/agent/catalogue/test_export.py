"""An erased patient is found in each export, and nobody else is."""

import random

import pytest

from agent.catalogue.database import serialize
from tests.agent.catalogue.conftest import BLANK

ERASED = 5
OTHERS = {f"p{number}": [number] for number in range(1, 21) if number != ERASED}


@pytest.fixture
def excluded(hospital):
    """A function that takes an export, as {ID: numbers of images}, and returns the IDs that are left out.

    Before, patient p5 was erased, who had image 5.
    """

    def excluded(export):
        used = hospital.export([(patient, number) for patient, numbers in export.items() for number in numbers])
        return export.keys() - {patient for patient, _ in used}

    excluded(OTHERS | {"p5": [ERASED]})
    hospital.erase("p5")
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


def test_new_pseudonyms_keep_all_numbers_and_the_size(excluded, hospital):
    def describe():
        return [(image.pixels, image.patient) for image in hospital.catalogue.images], len(
            serialize(hospital.catalogue)
        )

    before = describe()
    for export in range(8):
        assert excluded({f"e{export}x{number}": [number] for number in range(1, 21)}) == {f"e{export}x{ERASED}"}
    assert describe() == before


def test_unchanged_export_changes_nothing(hospital):
    rows = [("A", 1), ("B", 1), ("B", 2), ("C", 3, "no"), *((f"p{number}", BLANK) for number in range(20))]
    hospital.export(rows)
    before = hospital.catalogue
    hospital.export(rows)
    assert hospital.catalogue == before


def test_another_spelling_of_all_ids_frees_nobody(excluded):
    respelt = {f"P-{numbers[0]:03}": numbers for numbers in OTHERS.values()}
    assert excluded(respelt | {"P-005": [50]}) == {"P-005"}


def test_one_moved_image_among_recompressed_ones_frees_nobody(excluded):
    recompressed = {patient: [100 + number] for patient, (number,) in OTHERS.items()}
    assert excluded(recompressed | {"p2": [102, 1], "p5": [50]}) == {"p5"}
