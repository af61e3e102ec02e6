"""Divide synthetic images among the demo's hospitals, its aggregator and the test set."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from datavector.data import ImageDataset, ImageRecord, ManifestOptions
from datavector.utils.cpu_memory import available_cores
from datavector_trials.demo.images.lesions import LABELS
from datavector_trials.demo.images.synthetic import ImageGroup, equal_shares, generate_groups, hospital_name

# No party can learn all classes well alone, which is when merging matters.
CLASSES_PER_HOSPITAL = 3
REFERENCE_IMAGES = 40
TEST_IMAGES_PER_HOSPITAL = 80


@dataclass(frozen=True)
class DemoImages:
    """All images of a demo.

    Attributes:
        reference: the aggregator's labelled images.
        hospitals: each hospital's images, in the order in which the hospitals train. A hospital evaluates models on
            those of the split "test", which are part of `test` too.
        test: the common test set.
    """

    reference: Sequence[ImageRecord]
    hospitals: Mapping[str, Sequence[ImageRecord]]
    test: Sequence[ImageRecord]

    def training_images(self, hospital: str) -> list[ImageRecord]:
        """Return the images on which a hospital trains and validates."""
        return [record for record in self.hospitals[hospital] if record.split != "test"]


def generate_images(folder: Path, *, num_hospitals: int, images_per_hospital: int, seed: int) -> DemoImages:
    """Generate skin lesions in `folder`. Each hospital gets only some classes; the test set has all, equally often."""
    groups = [ImageGroup("train", num_hospitals, REFERENCE_IMAGES, equal_shares(LABELS))]  # from one more clinic
    for number in range(num_hospitals):
        groups.append(ImageGroup("train", number, images_per_hospital, equal_shares(_classes_of_hospital(number))))
        groups.append(ImageGroup("test", number, TEST_IMAGES_PER_HOSPITAL, equal_shares(LABELS)))
    manifest = generate_groups(folder, groups, seed=seed, threads=available_cores())
    images = ImageDataset.read(manifest, ManifestOptions(subgroup_columns=["hospital"]))
    records_by_clinic: dict[str, list[ImageRecord]] = {}
    for record in images:
        records_by_clinic.setdefault(record.subgroups["hospital"], []).append(record)

    hospitals = {}
    for number in range(num_hospitals):
        name = hospital_name(number)
        hospitals[name] = [record for record in records_by_clinic[name] if record.label in _classes_of_hospital(number)]
    reference = [replace(record, split="") for record in records_by_clinic[hospital_name(num_hospitals)]]
    return DemoImages(reference, hospitals, [*images.subset("test")])


def _classes_of_hospital(number: int) -> list[str]:
    """Return consecutive classes that begin with the previous hospital's last, so that two hospitals cover all."""
    first = number * (CLASSES_PER_HOSPITAL - 1)
    return [LABELS[(first + offset) % len(LABELS)] for offset in range(CLASSES_PER_HOSPITAL)]
