"""Divide images among the demo's hospitals, its aggregator and the test set: synthetic ones, or a manifest's."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from datavector.apps.demo.images.lesions import LABELS
from datavector.apps.demo.images.synthetic import ImageGroup, equal_shares, generate_groups, hospital_name
from datavector.apps.simulation.inputs.partition import hospital_names, notes_on_names
from datavector.artifacts.reference_images import MIN_REFERENCE_IMAGES
from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.image_folder import find_masks
from datavector.data.index.label_spelling import Spellings
from datavector.data.index.manifest import RecordsWithRows, read_manifest
from datavector.data.index.row_rules import UnreadConsent
from datavector.errors import UsageError
from datavector.utils.console import format_list, print_line
from datavector.utils.cpu_memory import available_cores

# The division of synthetic images. No party can learn all classes well alone, which is when merging matters.
CLASSES_PER_HOSPITAL = 3
REFERENCE_IMAGES = 40
TEST_IMAGES_PER_HOSPITAL = 80


@dataclass(frozen=True)
class DemoImages:
    """All images of a demo.

    Attributes:
        reference: the aggregator's labelled images; may be empty.
        hospitals: each hospital's images, in the order in which the hospitals train. A hospital evaluates models on
            those of the split "test", which are part of `test` too.
        test: the common test set.
        notes: messages about hospitals that were renamed or left out.
    """

    classes: tuple[str, ...]
    reference: Sequence[ImageRecord]
    hospitals: Mapping[str, Sequence[ImageRecord]]
    test: Sequence[ImageRecord]
    notes: Sequence[str] = ()

    def training_images(self, hospital: str) -> list[ImageRecord]:
        """Return the images on which a hospital trains and validates."""
        return [record for record in self.hospitals[hospital] if record.split != "test"]


def generate_images(folder: Path, *, num_hospitals: int, images_per_hospital: int, seed: int) -> DemoImages:
    """Generate skin lesions in `folder`. Each hospital gets only some classes; the test set has all, equally often."""
    groups = [ImageGroup("train", num_hospitals, REFERENCE_IMAGES, equal_shares(LABELS))]  # from one more clinic
    for number in range(num_hospitals):
        groups.append(ImageGroup("train", number, images_per_hospital, equal_shares(_classes_of_hospital(number))))
        groups.append(ImageGroup("test", number, TEST_IMAGES_PER_HOSPITAL, equal_shares(LABELS)))
    rows = read_manifest(generate_groups(folder, groups, seed=seed, threads=available_cores()), ManifestOptions())
    records_by_clinic = by_column(rows, "hospital")

    hospitals = {}
    for number in range(num_hospitals):
        name = hospital_name(number)
        hospitals[name] = [record for record in records_by_clinic[name] if record.label in _classes_of_hospital(number)]
    reference = [replace(record, split="") for record in records_by_clinic[hospital_name(num_hospitals)]]
    return DemoImages(LABELS, reference, hospitals, _test_images(rows))


def _classes_of_hospital(number: int) -> list[str]:
    """Return consecutive classes that begin with the previous hospital's last, so that two hospitals cover all."""
    first = number * (CLASSES_PER_HOSPITAL - 1)
    return [LABELS[(first + offset) % len(LABELS)] for offset in range(CLASSES_PER_HOSPITAL)]


def divide_manifest(
    path: Path,
    options: ManifestOptions,
    *,
    column: str,
    aggregator_value: str,
    max_hospitals: int,
    max_images: int,
    seed: int,
) -> DemoImages:
    """Divide the images of a manifest by the column that names their hospital.

    Args:
        aggregator_value: the value in `column` that marks the aggregator's images; "" for rows without a value.
        max_hospitals: the first hospitals by name take part, up to this number.
        max_images: limits each hospital's training images, and its held-out images. `seed` draws the sample.
    """
    try:
        rows = read_manifest(path, options)
    except UnreadConsent as error:
        error.remedy = "the demo reads no consent: use `datavector simulate`, or --ignore-column if nobody objects"
        raise
    spellings = Spellings.most_frequent(record.label for record, _ in rows)
    masks = find_masks([record.path for record, _ in rows], print_line)
    rows = [(spellings.respell(record), row) for record, row in rows if record.path not in masks]
    records_by_value = by_column(rows, column)
    reference = [record for record in records_by_value.get(aggregator_value, ()) if record.split != "test"]
    if aggregator_value and not reference:
        message = f"{path}: no image has {aggregator_value!r} in column {column!r}"
        raise UsageError(message, remedy="give one of its values to --reference-value")
    reference = [replace(record, split="") for record in _sample(reference, max_images, seed)]
    if len(reference) < MIN_REFERENCE_IMAGES or not _has_several_classes(reference):
        reference = []  # not enough to train a base model

    training_images: dict[str, list[ImageRecord]] = {}
    single_class_hospitals = []
    surplus_hospitals = []
    for value, records in _training_images_by_hospital(rows, column).items():
        if value == aggregator_value:
            continue
        sample = _sample(records, max_images, seed)
        if len(training_images) == max_hospitals:
            surplus_hospitals.append(value)
        elif _has_several_classes(sample):
            training_images[value] = sample
        else:
            single_class_hospitals.append(value)
    if len(training_images) < 2:
        raise _wrong_column_error(path, rows, column)
    test = _test_images(rows)
    if not test:
        raise UsageError(f"{path} has no test image", remedy="set the column split to test for some images")

    names = hospital_names(training_images)
    hospitals = {}
    for value, records in training_images.items():
        held_out = [record for record in records_by_value[value] if record.split == "test"]
        hospitals[names[value]] = [*records, *_sample(held_out, max_images, seed)]
    classes = tuple(sorted({record.label for record, _ in rows}))
    notes = [*_notes_on_left_out(single_class_hospitals, surplus_hospitals), *notes_on_names(names)]
    return DemoImages(classes, reference, hospitals, test, notes)


def by_column(rows: RecordsWithRows, column: str) -> dict[str, list[ImageRecord]]:
    """Group records by their value in a column, or "" if they have none. Values and records are sorted."""
    groups: dict[str, list[ImageRecord]] = {}
    for record, row in rows:
        groups.setdefault(row.get(column, ""), []).append(record)
    return {value: sorted(groups[value]) for value in sorted(groups)}


def _test_images(rows: RecordsWithRows) -> list[ImageRecord]:
    return sorted(record for record, _ in rows if record.split == "test")


def _training_images_by_hospital(rows: RecordsWithRows, column: str) -> dict[str, list[ImageRecord]]:
    training_rows = [(record, row) for record, row in rows if record.split != "test" and row.get(column)]
    return by_column(training_rows, column)


def _has_several_classes(records: Sequence[ImageRecord]) -> bool:
    return len({record.label for record in records}) > 1


def _sample(records: Sequence[ImageRecord], max_images: int, seed: int) -> list[ImageRecord]:
    indices = np.random.default_rng(seed).permutation(len(records))[:max_images]
    return sorted(records[index] for index in indices.tolist())


def _notes_on_left_out(single_class_hospitals: Sequence[str], surplus_hospitals: Sequence[str]) -> list[str]:
    notes = []
    if single_class_hospitals:
        left_out = format_list(single_class_hospitals)
        notes.append(f"Left out, because their sampled images have one class: {left_out}; a larger --images may help")
    if surplus_hospitals:
        notes.append(f"Left out: {format_list(surplus_hospitals)}; a larger --hospitals includes them")
    return notes


def _wrong_column_error(path: Path, rows: RecordsWithRows, column: str) -> UsageError:
    """Build the error for a column that does not name two hospitals. Its remedy suggests columns that do."""

    def names_two_hospitals(name: str) -> bool:
        return sum(map(_has_several_classes, _training_images_by_hospital(rows, name).values())) > 1

    _, first_row = rows[0]
    columns = [name for name in first_row if name]
    suitable_columns = [name for name in columns if names_two_hospitals(name)]
    problem = "is missing"
    if column in columns:
        problem = "names fewer than two hospitals whose training images have several classes"
    remedy = "add a column that names the hospital of each training image, and name it with --hospital-column"
    if column in suitable_columns:
        remedy = "use more images per hospital with --images"
    elif suitable_columns:
        remedy = f"give --hospital-column {' or '.join(suitable_columns)}"
    return UsageError(f"{path}: column {column!r} {problem}; the columns are {format_list(columns, 12)}", remedy=remedy)
