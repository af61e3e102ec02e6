"""Checks of the list of images: how many there are of each class, split and patient."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from datavector.data.checks.confounding import require_same_kinds
from datavector.data.checks.files import about_files
from datavector.data.checks.patient_leakage import about_patients
from datavector.data.checks.remarks import Remark
from datavector.data.records import Record, classes_of, count_classes, count_pictures, require_known
from datavector.errors import DataError
from datavector.labels import MIN_TRAINING_IMAGES, NEGATIVE_PREFIX, UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count, format_list

FEW_HELD_OUT = 2  # fewer held-out images of a class, too
IMBALANCE = 10  # and a largest class with so many times the images of the smallest
TEACH_NOTHING = f"Fewer than {MIN_TRAINING_IMAGES} training {{unit}}s of {{names}}: they teach nothing."
NOBODY_CAN_TELL = f"Fewer than {FEW_HELD_OUT} {{unit}}s held out of {{names}}: nobody can tell how well they do."


@dataclass(frozen=True)
class DataSummary:
    """Counts of images, and remarks about them.

    Attributes:
        classes: the base model's; without one, the images' labels, sorted.
        counts: images by split ("train", "val", "test") and class. Undecided images count as "train".
        patients: number of groups that the images have.
        splits: images by split.
        patients_of: with several labels, number of groups by class.
        pictures: of all cases. If labels are of cases, these are what everything else counts.
        faults: the remarks that keep the images from training.
    """

    classes: Classes
    counts: Mapping[str, Mapping[str, int]]
    patients: int
    remarks: tuple[Remark, ...]
    splits: Mapping[str, int]
    patients_of: Mapping[str, int] = field(default_factory=dict)
    pictures: int = 0
    faults: Sequence[DataError] = ()

    def demand(self) -> DataSummary:
        """Raises the first fault: there is no image to train on, all have one label, or a label is no class."""
        for fault in self.faults:
            raise fault
        return self

    @property
    def images(self) -> int:
        return sum(self.splits.values())

    def known(self, finding: str) -> dict[str, tuple[int, int, int]]:
        """Images by split, with several labels: those with a finding, without it, and those where it is unknown."""
        there = {split: (of.get(finding, 0), of.get(NEGATIVE_PREFIX + finding, 0)) for split, of in self.counts.items()}
        return {split: (*known, self.splits[split] - sum(known)) for split, known in there.items()}

    def __str__(self) -> str:
        patients = f" of {format_count(self.patients, 'patient')}" if self.patients else ""
        splits = (f"{count:,} {split}" for split, count in self.splits.items())
        classes = format_count(len(self.classes), "class", "classes")
        if self.classes.is_multilabel:
            classes = format_count(len(self.classes.output_names), "finding")
        if self.classes.is_case_level:
            patients += f", {format_count(self.pictures, 'picture')}"
        return f"{format_count(self.images, self.unit)}{patients}, {classes} ({', '.join(splits)})"

    @property
    def unit(self) -> str:
        """What has labels: "image" or "case"."""
        return self.classes.unit


def summarise(records: Sequence[Record], classes: Classes = UNNAMED_CLASSES, source: Path | None = None) -> DataSummary:
    """Counts images, and finds what is wrong or unusual about their list.

    Args:
        classes: the base model's; empty if they are not known.
        source: the folder or table, whose files are looked at, too.
    """
    named = classes or classes_of(records, classes)
    parts: dict[str, list[Record]] = {split: [] for split in ("train", "val", "test")}
    for record in records:
        parts[record.split or "train"].append(record)
    present = {split: dict.fromkeys(named, 0) | count_classes(part) for split, part in parts.items() if part}
    patients = len({record.group for record in records if record.group})
    of = _patients_of(records) if named.is_multilabel else {}
    if named.is_multilabel:
        unusual = [*_unusual_findings(present, named), *_torn(records, of, named.unit)]
    else:
        unusual = _unusual(present, named)
    faults = _faults(records, named)
    remarks = (*(Remark.of(fault, "classes") for fault in faults), *unusual, *about_patients(records, named))
    if present.keys() == {"train"} and all(record.split for record in records):
        text = (
            f"No {named.unit} is held out, so the trained model cannot be measured: add patients, or mark "
            f"{named.unit}s as val."
        )
        remarks = (*remarks, Remark("warning", "nothing held out", text))
    if source:
        remarks = (*remarks, *about_files(source, records, classes))
    splits = {split: len(parts[split]) for split in present}
    behind = {label: len(groups) for label, groups in of.items()}
    return DataSummary(named, present, patients, remarks, splits, behind, count_pictures(records), faults)


# --- Faults ---------------------------------------------------------------------------------------------------


def _require_images(records: Sequence[Record], classes: Classes) -> None:
    if not _training(records):
        raise DataError(
            f"there is no {classes.unit} to train on",
            remedy=f"mark {classes.unit}s with the split train, or leave it empty",
        )


def _require_two_classes(records: Sequence[Record], classes: Classes) -> None:
    training = _training(records)
    if classes.is_multilabel:
        if training and not any(
            training[one] and training[other] for one, other in zip(classes[::2], classes[1::2], strict=True)
        ):
            raise DataError(
                f"each finding is always there in training {classes.unit}s, or never",
                remedy=f"add {classes.unit}s of both kinds: there is nothing to tell apart",
            )
        return
    if len(training) == 1:
        only, count = next(iter(training.items()))
        raise DataError(
            f"all {count} training {classes.unit}s have the label {only!r}",
            remedy=f"add {classes.unit}s of another class: with one there is nothing to tell apart",
        )


def _training(records: Iterable[Record]) -> Counter[str]:
    return count_classes(record for record in records if record.split in ("", "train"))


DEMANDS = (require_known, _require_images, _require_two_classes, require_same_kinds)


def _faults(records: Sequence[Record], classes: Classes) -> list[DataError]:
    found = []
    for demand in DEMANDS:
        try:
            demand(records, classes)
        except DataError as error:
            found.append(error)
    return found


# --- Oddities -------------------------------------------------------------------------------------------------


def _unusual(counts: Mapping[str, Mapping[str, int]], classes: Classes) -> list[Remark]:
    training = {label: counts["train"][label] for label in classes if "train" in counts and counts["train"][label]}
    if not training:
        return []
    held_out = Counter(counts.get("val", {})) + Counter(counts.get("test", {}))
    absent = [label for label in classes if label not in training]
    few = [f"{label} ({count})" for label, count in training.items() if count < MIN_TRAINING_IMAGES]
    able = len(training) - len(few)
    unseen = [f"{label} ({held_out[label]})" for label in training if held_out and held_out[label] < FEW_HELD_OUT]
    largest, smallest = max(training, key=training.__getitem__), min(training, key=training.__getitem__)
    ratio = training[largest] / training[smallest]
    uneven = (
        [f"{largest} has {ratio:.0f} times as many training {classes.unit}s as {smallest}"]
        if ratio >= IMBALANCE
        else []
    )
    return _warnings(
        classes.unit,
        ("absent classes", absent, "No training {unit} of {names}: this hospital cannot contribute to them."),
        ("rare classes", few, TEACH_NOTHING),
        (
            "nothing to teach",
            [] if able >= 2 else [f"{MIN_TRAINING_IMAGES}"],
            "No two classes have {names} training {unit}s: this hospital teaches nothing.",
        ),
        ("rare classes", unseen, NOBODY_CAN_TELL),
        ("imbalance", uneven, "Strong imbalance: {names}."),
    )


def _unusual_findings(counts: Mapping[str, Mapping[str, int]], classes: Classes) -> list[Remark]:
    """Finds what is unusual about several labels an image."""
    findings = classes.output_names
    training = counts.get("train", {})
    held_out = Counter(counts.get("val", {})) + Counter(counts.get("test", {}))
    both = {finding: (training.get(finding, 0), training.get(NEGATIVE_PREFIX + finding, 0)) for finding in findings}
    unknown = [finding for finding, known in both.items() if not any(known)]
    always = [finding for finding, (there, absent) in both.items() if there and not absent]
    never = [finding for finding, (there, absent) in both.items() if absent and not there]
    labels = [label for finding in findings for label in (finding, NEGATIVE_PREFIX + finding)]
    few = [f"{label} ({training[label]})" for label in labels if 0 < training.get(label, 0) < MIN_TRAINING_IMAGES]
    told = [finding for finding, known in both.items() if held_out and all(known)]
    unseen = [f"{finding} ({held_out[finding]})" for finding in told if held_out[finding] < FEW_HELD_OUT]
    return _warnings(
        classes.unit,
        ("unknown findings", unknown, "Nothing is known of {names}: this hospital cannot contribute to them."),
        (
            "always there",
            always,
            "No training {unit} is without {names}: nothing can be learnt of them here. Are {unit}s without them "
            "marked?",
        ),
        (
            "never there",
            never,
            "No training {unit} shows {names}: the model only learns here what {unit}s without them look like.",
        ),
        ("rare findings", few, TEACH_NOTHING),
        ("few held out", unseen, NOBODY_CAN_TELL),
    )


def _warnings(unit: str, *sentences: tuple[str, Sequence[str], str]) -> list[Remark]:
    """A remark for each sentence that names anything: its kind, the names, and the text around them."""
    return [
        Remark("warning", kind, text.format(unit=unit, names=format_list(names)))
        for kind, names, text in sentences
        if names
    ]


def _patients_of(records: Iterable[Record]) -> dict[str, set[str]]:
    """The patients behind each class, with several labels an image."""
    found: defaultdict[str, set[str]] = defaultdict(set)
    for group, labels in {(record.group, record.labels) for record in records if record.group}:
        for label in labels:
            found[label].add(group)
    return found


def _torn(records: Iterable[Record], patients: Mapping[str, set[str]], unit: str) -> list[Remark]:
    """Finds patients of whom one image, or case, shows a finding and another does not."""
    torn = {finding: there & patients.get(NEGATIVE_PREFIX + finding, set()) for finding, there in patients.items()}
    torn = {finding: names for finding, names in torn.items() if names}
    if not torn:
        return []
    both = [f"{finding} ({len(names)})" for finding, names in sorted(torn.items(), key=lambda each: -len(each[1]))]
    examples: dict[str, list[Record]] = {name: [] for names in torn.values() for name in names}
    for record in records:
        if record.group in examples:
            examples[record.group].append(record)
    text = (
        f"{unit.capitalize()}s of {format_count(len(examples), 'patient')} contradict each other in {format_list(both)}. That "
        f"may be right, as findings come and go. If one {unit} shows what another cannot, call the finding unknown "
        "there."
    )
    return [Remark("warning", "contradictions", text, tuple(map(tuple, examples.values())))]
