"""The consortia on which accuracy is measured: real data sets, divided among hospitals and the aggregator."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from datavector.backbones.factory import NetworkOptions
from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.manifest import read_manifest
from datavector.data.records import collect_classes
from datavector.simulation.deal import by_patient, patient_id
from datavector.simulation.partition import Partition

DIRICHLET_CONCENTRATION = 0.3  # of the distribution that divides a class among hospitals

RecordsByHospital = dict[str, list[ImageRecord]]


@dataclass(frozen=True)
class Consortium:
    """A data set in the data folder, and how it is divided. A patient's images stay together.

    Attributes:
        column: the manifest's column that names the hospital.
        network: the options of `base create` that suit the images.
        aggregator_source: the value in `column` of the images from which the aggregator's are drawn.
        aggregator_images: their number. `base create` holds out a fifth of them.
        hospitals: if not 0, the training images are dealt anew to this many hospitals, with unequal class mixes.
        max_images: if not 0, each hospital has at most this many images.
        sizes: if not empty, the hospitals, each with its number of images. Their patients are drawn at random.
        agent_settings: overrides of the agents' defaults, by dotted name.
    """

    folder: str
    column: str
    network: NetworkOptions
    aggregator_source: str = ""
    aggregator_images: int = 160
    hospitals: int = 0
    max_images: int = 0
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
        if self.hospitals:
            training = deal_dirichlet(_flatten(training), self.hospitals, seed)
        if self.sizes:
            training = deal_sizes(_flatten(training), self.sizes, seed)
        if self.max_images:
            training = {name: draw_patients(records, self.max_images, seed)[0] for name, records in training.items()}
        return Partition(collect_classes(test), dict(sorted(training.items())), aggregator, test)

    def unused_images(self, data: Path, partition: Partition, hospital: str) -> list[ImageRecord]:
        """List the images from a hospital's source whose patients are at no hospital, test images included."""
        groups = self.read(data)
        source = _flatten(groups) if self.sizes else groups.get(hospital, [])
        used = {patient_id(record) for record in (*partition.aggregator, *_flatten(partition.hospitals))}
        return [record for record in source if patient_id(record) not in used]

    def clinics(self, data: Path, records: Sequence[ImageRecord]) -> list[str]:
        """Look up the clinic that took each image; "" if the data set does not say."""
        clinic_by_path = {
            record.path: clinic for clinic, group in self.read(data, "hospital").items() for record in group
        }
        return [clinic_by_path[record.path] for record in records]


@dataclass(frozen=True)
class SmallConsortium(Consortium):
    """Hospitals with a sample of single images each. The source of the aggregator's images is not a hospital.

    Attributes:
        class_counts: if not empty, the hospitals, each with its number of images by class. Other classes are dropped.
    """

    agent_settings: Mapping[str, Any] = field(default_factory=lambda: {"data.validation": 0.15, "data.test": 0.0})
    class_counts: Mapping[str, Mapping[str, int]] = field(default_factory=dict)

    def divide(self, data: Path, seed: int) -> Partition:
        groups = self.read(data)
        if self.class_counts:
            labels = {label for counts in self.class_counts.values() for label in counts}
            groups = {name: [record for record in group if record.label in labels] for name, group in groups.items()}
        test = sorted(record for record in _flatten(groups) if record.split == "test")
        aggregator = _draw_images(groups.pop(self.aggregator_source), self.aggregator_images, seed)
        groups.pop("", None)
        if self.hospitals:
            groups = deal_dirichlet(_flatten(groups), self.hospitals, seed)
        if self.class_counts:
            groups = deal_counts(_flatten(groups), self.class_counts, seed)
        hospitals = {name: _draw_images(records, self.max_images, seed) for name, records in groups.items()}
        return Partition(collect_classes(test), hospitals, aggregator, test)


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


def deal_dirichlet(records: Sequence[ImageRecord], hospitals: int, seed: int) -> RecordsByHospital:
    """Deal each class to hospitals in Dirichlet-distributed shares. A hospital with only one class is dropped."""
    random = np.random.default_rng(seed)
    dealt: list[list[ImageRecord]] = [[] for _ in range(hospitals)]
    for label in sorted({record.label for record in records}):
        of_class = [record for record in records if record.label == label]
        bounds = random.dirichlet([DIRICHLET_CONCENTRATION] * hospitals).cumsum()
        for position, index in enumerate(random.permutation(len(of_class))):
            number = int(np.searchsorted(bounds, position / len(of_class)))
            dealt[min(number, hospitals - 1)].append(of_class[index])
    return {f"h{number:02}": group for number, group in enumerate(dealt) if len({record.label for record in group}) > 1}


def deal_counts(
    records: Sequence[ImageRecord], class_counts: Mapping[str, Mapping[str, int]], seed: int
) -> RecordsByHospital:
    """Give each hospital its number of random images of each class."""
    remaining: dict[str, list[ImageRecord]] = {}
    for index in np.random.default_rng(seed).permutation(len(records)):
        remaining.setdefault(records[index].label, []).append(records[index])
    dealt: RecordsByHospital = {name: [] for name in class_counts}
    for name, counts in class_counts.items():
        for label, count in counts.items():
            dealt[name] += remaining[label][:count]
            del remaining[label][:count]
    return dealt


def _draw_images(records: Sequence[ImageRecord], count: int, seed: int) -> list[ImageRecord]:
    candidates = _training_records(records)
    indices = np.random.default_rng(seed).permutation(len(candidates))[:count]
    return [candidates[index] for index in sorted(indices)]


def _training_records(records: Sequence[ImageRecord]) -> list[ImageRecord]:
    """The records outside the test split, without a split, so that the agent's own splitting applies."""
    return [replace(record, split="") for record in records if record.split != "test"]


def _flatten(groups: Mapping[str, Sequence[ImageRecord]]) -> list[ImageRecord]:
    return [record for records in groups.values() for record in records]


BRAIN = Consortium("brain-mri", "hospital_label_skew", {"mirror": "left-right"})
KNEE = Consortium("knee", "hospital", {"mirror": "left-right"})
SKIN = Consortium("skin-sites", "hospital", {"mirror": "both"})
SMALL_BRAIN = SmallConsortium(BRAIN.folder, BRAIN.column, {"fit": "stretch", "mirror": "both"}, max_images=120)
SMALL_SKIN = replace(
    SMALL_BRAIN,
    folder=SKIN.folder,
    column=SKIN.column,
    aggregator_source="rosendahl",
    aggregator_images=320,
    max_images=470,
)
RARE_CLASS_COUNTS = {
    "one-glioma": {"no_tumor": 99, "glioma": 1},
    "both": {"no_tumor": 48, "glioma": 52},
    "two-healthy": {"no_tumor": 2, "glioma": 98},
    "all-healthy": {"no_tumor": 80},
}
CONSORTIA = {
    "brain": BRAIN,
    "knee": KNEE,
    "skin": SKIN,
    "brain-16-hospitals": replace(BRAIN, hospitals=16),
    "brain-100-images": replace(BRAIN, max_images=100),
    "knee-sizes": replace(KNEE, sizes={"large": 758, "medium": 254, "small": 122}),
    "knee-224px": replace(KNEE, network={**KNEE.network, "size": 224}),
    "small-brain": SMALL_BRAIN,
    "small-skin": SMALL_SKIN,
    "small-skin-200-images": replace(SMALL_SKIN, max_images=200),
    "rare-classes": replace(SMALL_BRAIN, aggregator_images=100, class_counts=RARE_CLASS_COUNTS),
    **{
        f"small-brain-{count}-hospitals": replace(SMALL_BRAIN, hospitals=count, max_images=480 // count)
        for count in (2, 8, 20)
    },
}
