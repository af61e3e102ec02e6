"""Count a dataset's samples per class, split and patient, and check the counts. No image is decoded."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from datavector.data.checks.confounding import check_device_confounding, require_no_series_confounding
from datavector.data.checks.ignored_files_and_headers import check_files
from datavector.data.checks.patient_leakage import check_patients
from datavector.data.checks.remark_type import Remark, raise_for_faults
from datavector.data.records import (
    ImageRecord,
    collect_classes,
    count_classes,
    count_record_images,
    require_known_labels,
)
from datavector.errors import DataError
from datavector.evaluation.roc import MIN_AUROC_PATIENTS
from datavector.labels import MIN_TRAINING_IMAGES, NEGATIVE_PREFIX, UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count, format_list

IMBALANCE_WARNING_RATIO = 10  # of the largest to the smallest class
TOO_FEW_TRAINING_TEXT = f"Fewer than {MIN_TRAINING_IMAGES} training {{unit}}s of {{names}}: too few to train on."


@dataclass(frozen=True)
class DataSummary:
    """A dataset's sample counts, with remarks about them. A sample is an image, or a case for case-level labels.

    Attributes:
        classes: the base model's classes; without a base model, the sorted labels.
        counts: samples per split ("train", "val", "test") and class. Unassigned samples count as "train".
        patients: the number of distinct patients.
        splits: samples per split.
        patients_per_class: multi-label only: the number of patients per class.
        image_count: the number of images in all samples.
    """

    classes: Classes
    counts: Mapping[str, Mapping[str, int]]
    patients: int
    remarks: tuple[Remark, ...]
    splits: Mapping[str, int]
    patients_per_class: Mapping[str, int] = field(default_factory=dict)
    image_count: int = 0

    def raise_for_faults(self) -> DataSummary:
        """Raise the first fault, such as no training images, a single class or an unknown label; else return self."""
        raise_for_faults(self.remarks)
        return self

    @property
    def sample_count(self) -> int:
        return sum(self.splits.values())

    def finding_counts(self, finding: str) -> dict[str, tuple[int, int, int]]:
        """Count per split the samples in which a finding is present, absent and unknown."""
        counts_by_split = {}
        for split, counts in self.counts.items():
            present = counts.get(finding, 0)
            absent = counts.get(NEGATIVE_PREFIX + finding, 0)
            counts_by_split[split] = (present, absent, self.splits[split] - present - absent)
        return counts_by_split

    def __str__(self) -> str:
        patients = f" of {format_count(self.patients, 'patient')}" if self.patients else ""
        splits = (f"{count:,} {split}" for split, count in self.splits.items())
        classes = format_count(len(self.classes), "class", "classes")
        if self.classes.is_multilabel:
            classes = format_count(len(self.classes.output_names), "finding")
        if self.classes.is_case_level:
            patients += f", {format_count(self.image_count, 'image')}"
        return f"{format_count(self.sample_count, self.unit)}{patients}, {classes} ({', '.join(splits)})"

    @property
    def unit(self) -> str:
        """The name of a sample: "image" or "case"."""
        return self.classes.unit


def summarise(
    records: Sequence[ImageRecord],
    classes: Classes = UNNAMED_CLASSES,
    source: Path | None = None,
    min_patients: int = 1,
    *,
    trains: bool = True,
    needs_ids: bool = True,
) -> DataSummary:
    """Count the samples, and run the checks that need no decoding.

    Args:
        classes: the base model's classes; empty if unknown.
        source: the image folder or manifest. If given, its files are checked too.
        min_patients: the setting `privacy.min_class_size`.
        trains: False if the samples only evaluate models, so that none needs to be in the training split.
        needs_ids: False if each patient has one sample.
    """
    effective_classes = classes or collect_classes(records, classes)
    records_by_split: dict[str, list[ImageRecord]] = {split: [] for split in ("train", "val", "test")}
    for record in records:
        records_by_split[record.split or "train"].append(record)
    counts = {
        split: dict.fromkeys(effective_classes, 0) | count_classes(split_records)
        for split, split_records in records_by_split.items()
        if split_records
    }
    patient_count = len({record.patient_id for record in records} - {""})
    patients_by_class = _patients_by_class(records) if effective_classes.is_multilabel else {}
    if effective_classes.is_multilabel:
        warnings = [
            *_check_finding_counts(counts, effective_classes),
            *_check_patient_contradictions(records, patients_by_class, effective_classes.unit),
        ]
    else:
        warnings = _check_class_counts(counts, effective_classes)
    faults = _collect_faults(records, effective_classes, trains=trains)
    suppressed = trainable_classes(records, 1) - trainable_classes(records, min_patients) if min_patients > 1 else set()
    text = f"Fewer than {min_patients} training patients (privacy.min_class_size) of {{names}}: too few to train on."
    warnings += _warnings("", ("few patients", [name for name in effective_classes if name in suppressed], text))
    is_trainable = can_train(records, effective_classes, min_patients)
    if trains and not (faults or is_trainable):
        minimum = describe_training_minimum(effective_classes, min_patients)
        text = f"This hospital cannot train, as {minimum}. It can evaluate models."
        warnings.append(Remark("warning", "nothing to teach", text))
    # An agent that cannot train evaluates on all its samples.
    evaluated = (records_by_split["test"] or records_by_split["val"]) if is_trainable else records
    warnings += _check_auroc_patients(evaluated, records, effective_classes)
    remarks = (
        *(Remark.from_error(fault, "classes") for fault in faults),
        *warnings,
        *check_patients(records, effective_classes, needs_ids=needs_ids),
        *check_device_confounding(records, effective_classes),
    )
    if counts.keys() == {"train"} and all(record.split for record in records):
        text = (
            f"No {effective_classes.unit} is held out, so the trained model cannot be evaluated: add patients, or mark "
            f"{effective_classes.unit}s as val."
        )
        remarks = (*remarks, Remark("warning", "nothing held out", text))
    if source:
        remarks = (*remarks, *check_files(source, records, classes))
    splits = {split: len(records_by_split[split]) for split in counts}
    patient_counts = {label: len(groups) for label, groups in patients_by_class.items()}
    return DataSummary(
        effective_classes, counts, patient_count, remarks, splits, patient_counts, count_record_images(records)
    )


def trainable_classes(records: Iterable[ImageRecord], min_patients: int) -> set[str]:
    """Return the classes with enough training samples, and `min_patients` patients."""
    training = [record for record in records if record.split in ("", "train")]
    patients = _count_patients(training)
    samples = count_classes(training)
    return {label for label in samples if samples[label] >= MIN_TRAINING_IMAGES and patients[label] >= min_patients}


def can_train(records: Iterable[ImageRecord], classes: Classes, min_patients: int = 1) -> bool:
    """Return whether two of the `trainable_classes` compete, as any two do, or else a finding and its absence."""
    return classes.have_contrast(trainable_classes(records, min_patients))


def describe_training_minimum(classes: Classes, min_patients: int = 1) -> str:
    """Say what a dataset lacks for which `can_train` is false."""
    samples = f"{MIN_TRAINING_IMAGES} training {classes.unit}s"
    if min_patients > 1:
        samples += f" and {min_patients} patients (privacy.min_class_size)"
    if classes.is_multilabel:
        return f"no finding is present in {samples}, and absent in as many"
    return f"no two classes have {samples}"


# --- Faults ---------------------------------------------------------------------------------------------------


def _require_training_samples(records: Sequence[ImageRecord], classes: Classes) -> None:
    if not _training_counts(records):
        raise DataError(
            f"there is no {classes.unit} to train on",
            remedy=f"mark {classes.unit}s with the split train, or leave it empty",
        )


def _require_two_classes(records: Sequence[ImageRecord], classes: Classes) -> None:
    training = _training_counts(records)
    if classes.is_multilabel:
        # The classes alternate: each finding is followed by its negation.
        if training and not any(
            training[positive] and training[negative]
            for positive, negative in zip(classes[::2], classes[1::2], strict=True)
        ):
            raise DataError(
                f"each finding is present in all training {classes.unit}s, or in none",
                remedy=f"add {classes.unit}s of both kinds: there is nothing to tell apart",
            )
        return
    if len(training) == 1:
        label, count = next(iter(training.items()))
        raise DataError(
            f"all {count} training {classes.unit}s have the label {label!r}",
            remedy=f"add {classes.unit}s of another class: with one there is nothing to tell apart",
        )


def _training_counts(records: Iterable[ImageRecord]) -> Counter[str]:
    return count_classes(record for record in records if record.split in ("", "train"))


def _collect_faults(records: Sequence[ImageRecord], classes: Classes, *, trains: bool) -> list[DataError]:
    for_training = (_require_training_samples, _require_two_classes) if trains else ()
    faults = []
    for requirement in (require_known_labels, *for_training, require_no_series_confounding):
        try:
            requirement(records, classes)
        except DataError as error:
            faults.append(error)
    return faults


# --- Warnings -------------------------------------------------------------------------------------------------


def _check_class_counts(counts: Mapping[str, Mapping[str, int]], classes: Classes) -> list[Remark]:
    training = {label: counts["train"][label] for label in classes if "train" in counts and counts["train"][label]}
    if not training:
        return []
    absent = [label for label in classes if label not in training]
    rare = [f"{label} ({count})" for label, count in training.items() if count < MIN_TRAINING_IMAGES]
    largest = max(training, key=training.__getitem__)
    smallest = min(training, key=training.__getitem__)
    ratio = training[largest] / training[smallest]
    imbalance = (
        [f"{largest} has {ratio:.0f} times as many training {classes.unit}s as {smallest}"]
        if ratio >= IMBALANCE_WARNING_RATIO
        else []
    )
    return _warnings(
        classes.unit,
        ("absent classes", absent, "No training {unit} of {names}: this hospital cannot contribute to them."),
        ("rare classes", rare, TOO_FEW_TRAINING_TEXT),
        ("imbalance", imbalance, "Strong imbalance: {names}."),
    )


def _check_finding_counts(counts: Mapping[str, Mapping[str, int]], classes: Classes) -> list[Remark]:
    """Check the per-finding counts of a multi-label dataset."""
    findings = classes.output_names
    training = counts.get("train")
    if not training:
        return []
    present_absent_counts = {
        finding: (training.get(finding, 0), training.get(NEGATIVE_PREFIX + finding, 0)) for finding in findings
    }
    unknown = [finding for finding, pair in present_absent_counts.items() if not any(pair)]
    always_present = [finding for finding, (present, absent) in present_absent_counts.items() if present and not absent]
    never_present = [finding for finding, (present, absent) in present_absent_counts.items() if absent and not present]
    labels = [label for finding in findings for label in (finding, NEGATIVE_PREFIX + finding)]
    rare = [f"{label} ({training[label]})" for label in labels if 0 < training.get(label, 0) < MIN_TRAINING_IMAGES]
    return _warnings(
        classes.unit,
        (
            "unknown findings",
            unknown,
            "No training {unit} is annotated for {names}: this hospital cannot contribute to them.",
        ),
        (
            "always there",
            always_present,
            "No training {unit} is without {names}: nothing can be learnt of them here. Are {unit}s without them "
            "marked?",
        ),
        (
            "never there",
            never_present,
            "No training {unit} shows {names}: the model only learns here what {unit}s without them look like.",
        ),
        ("rare findings", rare, TOO_FEW_TRAINING_TEXT),
    )


def _check_auroc_patients(
    evaluated: Sequence[ImageRecord], records: Sequence[ImageRecord], classes: Classes
) -> list[Remark]:
    """Name the classes or findings of `records` that get no AUROC on the `evaluated` ones."""
    patients = _count_patients(evaluated)
    present = count_classes(records)
    names = []
    for name in classes.output_names:
        without = patients[NEGATIVE_PREFIX + name] if classes.is_multilabel else patients.total() - patients[name]
        if evaluated and present[name] and min(patients[name], without) < MIN_AUROC_PATIENTS:
            names.append(f"{name} ({patients[name]} and {without})")
    text = (
        f"An AUROC needs {MIN_AUROC_PATIENTS} held-out patients with a class and {MIN_AUROC_PATIENTS} without it, so "
        f"there is none for {format_list(names, len(names))}: add patients, or hold out more (data.test)."
    )
    return [Remark("warning", "few held out", text)] if names else []


def _count_patients(records: Iterable[ImageRecord]) -> Counter[str]:
    """Count the patients of each class."""
    pairs = {(label, record.patient) for record in records for label in record.labels}
    return Counter(label for label, _ in pairs)


def _warnings(unit: str, *candidates: tuple[str, Sequence[str], str]) -> list[Remark]:
    """Create a warning from each (kind, names, text template) that has any names.

    `unit` is "image" or "case". It and the joined names fill the template's `{unit}` and `{names}`.
    """
    return [
        Remark("warning", kind, text.format(unit=unit, names=format_list(names)))
        for kind, names, text in candidates
        if names
    ]


def _patients_by_class(records: Iterable[ImageRecord]) -> dict[str, set[str]]:
    """Collect the patients of each class of a multi-label dataset."""
    patients: defaultdict[str, set[str]] = defaultdict(set)
    for patient, labels in {(record.patient_id, record.labels) for record in records if record.patient_id}:
        for label in labels:
            patients[label].add(patient)
    return patients


def _check_patient_contradictions(
    records: Iterable[ImageRecord], patients_by_class: Mapping[str, set[str]], unit: str
) -> list[Remark]:
    """Find patients with a finding that is present in one sample and absent in another."""
    contradicting = {
        finding: positives & patients_by_class.get(NEGATIVE_PREFIX + finding, set())
        for finding, positives in patients_by_class.items()
    }
    contradicting = {finding: patient_ids for finding, patient_ids in contradicting.items() if patient_ids}
    if not contradicting:
        return []
    counts = [
        f"{finding} ({len(patient_ids)})"
        for finding, patient_ids in sorted(contradicting.items(), key=lambda item: -len(item[1]))
    ]
    examples: dict[str, list[ImageRecord]] = {
        patient_id: [] for patient_ids in contradicting.values() for patient_id in patient_ids
    }
    for record in records:
        if record.patient_id in examples:
            examples[record.patient_id].append(record)
    text = (
        f"{unit.capitalize()}s of {format_count(len(examples), 'patient')} contradict each other in "
        f"{format_list(counts)}. That may be right, as findings come and go. If one {unit} shows what another cannot, "
        "call the finding unknown there."
    )
    return [Remark("warning", "contradictions", text, tuple(map(tuple, examples.values())))]
