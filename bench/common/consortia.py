"""The consortia on which accuracy is measured: real data sets, divided among hospitals and the aggregator."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from datavector.apps.simulation.inputs.deal import by_patient, patient_id
from datavector.apps.simulation.inputs.partition import Partition
from datavector.base_creation.create_base import NetworkOptions
from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.manifest import read_manifest
from datavector.data.records import collect_classes

RecordsByHospital = dict[str, list[ImageRecord]]


@dataclass(frozen=True)
class Consortium:
    """A data set in the data folder, and how it is divided. A patient's images stay together.

    Attributes:
        column: the manifest's column that names the hospital.
        network: the options of `base create` that suit the images.
        aggregator_source: the value in `column` of the images from which the aggregator's are drawn.
        aggregator_images: their number. `base create` holds out a fifth of them.
        sizes: if not empty, the hospitals, each with its number of images. Their patients are drawn at random.
        agent_settings: overrides of the agents' defaults, by dotted name.
    """

    folder: str
    column: str
    network: NetworkOptions
    aggregator_source: str = ""
    aggregator_images: int = 160
    sizes: Mapping[str, int] = field(default_factory=dict)
    agent_settings: Mapping[str, Any] = field(default_factory=dict)

    def read(self, data: Path, column: str | None = None) -> RecordsByHospital:
        """Read all images, grouped by a column (default: the hospital). Those without a value are under ""."""
        groups: RecordsByHospital = {}
        for record, row in read_manifest(data / self.folder / "manifest.csv", ManifestOptions()):
            groups.setdefault(row.get(column or self.column, ""), []).append(record)
        return {value: sorted(groups[value]) for value in sorted(groups)}

    def divide(self, data: Path, seed: int) -> Partition:
        groups = self.read(data)
        test = sorted(record for record in _flatten(groups) if record.split == "test")
        training = {name: _training_records(records) for name, records in groups.items()}
        source = self.aggregator_source
        if source not in training:  # no images are set aside, so the first hospital gives some of its own
            source = min(training)
        aggregator, training[source] = draw_patients(training[source], self.aggregator_images, seed)
        training.pop("", None)
        if self.sizes:
            training = deal_sizes(_flatten(training), self.sizes, seed)
        return Partition(collect_classes(test), dict(sorted(training.items())), aggregator, test)

    def unused_images(self, data: Path, partition: Partition, hospital: str) -> list[ImageRecord]:
        """List the images from a hospital's source whose patients are at no hospital, test images included."""
        groups = self.read(data)
        source = _flatten(groups) if self.sizes else groups.get(hospital, [])
        used = {patient_id(record) for record in (*partition.aggregator, *_flatten(partition.hospitals))}
        return [record for record in source if patient_id(record) not in used]


def draw_patients(
    records: Sequence[ImageRecord], images: int, seed: int
) -> tuple[list[ImageRecord], list[ImageRecord]]:
    """Draw patients at random until they have this many images. Return their images, and the remaining ones."""
    patients = by_patient(records)
    drawn: list[ImageRecord] = []
    remaining: list[ImageRecord] = []
    for index in np.random.default_rng(seed).permutation(len(patients)):
        if len(drawn) < images:
            drawn += patients[index]
        else:
            remaining += patients[index]
    return sorted(drawn), sorted(remaining)


def deal_sizes(records: Sequence[ImageRecord], sizes: Mapping[str, int], seed: int) -> RecordsByHospital:
    """Give each hospital random patients, until it has its number of images."""
    dealt = {}
    for name, size in sizes.items():
        dealt[name], records = draw_patients(records, size, seed)
    return dealt


def _training_records(records: Sequence[ImageRecord]) -> list[ImageRecord]:
    """The records outside the test split, without a split, so that the agent's own splitting applies."""
    return [replace(record, split="") for record in records if record.split != "test"]


def _flatten(groups: Mapping[str, Sequence[ImageRecord]]) -> list[ImageRecord]:
    return [record for records in groups.values() for record in records]


BRAIN = Consortium("brain-mri", "hospital_label_skew", {"mirror": "left-right"})
KNEE = Consortium("knee", "hospital", {"mirror": "left-right"})
SKIN = Consortium("skin-sites", "hospital", {"mirror": "both"})
CONSORTIA = {
    "brain": BRAIN,
    "knee": KNEE,
    "skin": SKIN,
    "knee-sizes": replace(KNEE, sizes={"large": 758, "medium": 254, "small": 122}),
    # 2,560, 48 and 48 training images. With some seeds, a small hospital has too few of a second class to train.
    "skin-uneven": replace(
        SKIN,
        sizes={"large": 2562, "small-1": 49, "small-2": 49},
        agent_settings={"data.test": 0, "data.validation": 0.001},
    ),
    "skin-2000": replace(
        SKIN,
        sizes={"large": 2002, "small-1": 101, "small-2": 101},
        agent_settings={"data.test": 0, "data.validation": 0.001},
    ),
}
