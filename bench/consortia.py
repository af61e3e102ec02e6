"""The consortia on which accuracy is measured: real data sets, divided among hospitals and the aggregator."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from bench.accuracy import divide_anew
from datavector.artifacts.base_model import MirrorMode
from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.manifest import read_manifest
from datavector.demo.sources import by_column

AGGREGATOR_IMAGES = 160  # of which `base create` holds out a fifth


@dataclass(frozen=True)
class Division:
    """The images of the aggregator, of each hospital, and of the test split."""

    aggregator: list[ImageRecord]
    hospitals: dict[str, list[ImageRecord]]
    test: list[ImageRecord]


@dataclass(frozen=True)
class Consortium:
    """A data set in the data folder, and how it is divided.

    Attributes:
        column: the manifest's column that names the hospital.
        mirror: how the images may be mirrored without changing their labels.
        source: the value in `column` of the images that the aggregator's are drawn from; "" for those of no hospital.
        hospitals: if not 0, the training images are dealt anew to this many hospitals, with unequal classes.
        max_images: if not 0, each hospital has at most this many images.
        size: of the network's input; None for the default.
    """

    folder: str
    column: str
    mirror: MirrorMode
    source: str = ""
    hospitals: int = 0
    max_images: int = 0
    size: int | None = None

    def divide(self, data: Path, seed: int) -> Division:
        """Divide the images. A patient's images stay together."""
        by_hospital = by_column(read_manifest(data / self.folder / "manifest.csv", ManifestOptions()), self.column)
        test = sorted(record for records in by_hospital.values() for record in records if record.split == "test")
        training = {
            name: [replace(record, split="") for record in records if record.split != "test"]
            for name, records in by_hospital.items()
        }
        aggregator, training[self.source] = draw_patients(training[self.source], AGGREGATOR_IMAGES, seed)
        training.pop("", None)
        if self.hospitals:
            training = divide_anew(
                [record for records in training.values() for record in records], self.hospitals, seed
            )
        if self.max_images:
            training = {name: draw_patients(records, self.max_images, seed)[0] for name, records in training.items()}
        return Division(aggregator, dict(sorted(training.items())), test)


def draw_patients(
    records: Sequence[ImageRecord], images: int, seed: int
) -> tuple[list[ImageRecord], list[ImageRecord]]:
    """Draw patients at random until they have this many images. Returns their images, and those of the others."""
    by_patient: dict[str, list[ImageRecord]] = {}
    for record in sorted(records):
        by_patient.setdefault(record.group or str(record.path), []).append(record)
    patients = list(by_patient.values())
    drawn: list[ImageRecord] = []
    rest: list[ImageRecord] = []
    for index in np.random.default_rng(seed).permutation(len(patients)):
        (drawn if len(drawn) < images else rest).extend(patients[index])
    return sorted(drawn), sorted(rest)


BRAIN = Consortium("brain-mri", "hospital_label_skew", "left-right")
KNEE = Consortium("knee", "hospital", "left-right")
CONSORTIA = {
    "brain": BRAIN,
    "knee": KNEE,
    "skin": Consortium("skin-sites", "hospital", "both", source="rosendahl"),
    "brain-16-hospitals": replace(BRAIN, hospitals=16),
    "brain-100-images": replace(BRAIN, max_images=100),
    "knee-224px": replace(KNEE, size=224),
}
