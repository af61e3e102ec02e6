"""The dataset index: one record per image or case, with its labels, patient and split; and the split assignment."""

import hashlib
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from datavector.errors import DataError, UsageError
from datavector.labels import LABEL_SEPARATOR, NEGATIVE_PREFIX, UNNAMED_CLASSES, Classes, multilabel_classes
from datavector.utils.console import format_count, format_list
from datavector.utils.names import may_show_label, resembles

MANIFEST_EXTENSIONS: Final = (".csv", ".tsv", ".txt", ".xlsx", ".xlsm", ".xls", ".xlsb", ".ods")  # some only to refuse
SERIES_FILTER_KEY: Final = "SeriesDescription"  # in `ManifestOptions.select`: selects the DICOM series of each case
OTHER_LABELS_KEY: Final = "*"  # in `ManifestOptions.labels`: every label that is neither a class nor mapped
MANIFEST_FILE: Final = "manifest.csv"
SPLIT_ALIASES: Final = {
    "train": "train", "training": "train", "val": "val", "valid": "val", "validation": "val",
    "test": "test", "testing": "test",
}  # fmt: skip
MIN_TEST_PATIENTS_PER_CLASS = 5  # results on fewer patients are not reported, for their privacy
# A limited test split has this many patients, for a 95% interval of at most ±5 points on accuracy. It grows beyond them
# until its rarest class has the second number.
SUFFICIENT_TEST_PATIENTS = 400
SUFFICIENT_TEST_PATIENTS_PER_CLASS = 30
MAX_LABELS_IN_MESSAGE = 12  # more unknown labels are not listed, because they may be patients' names


CellMeaning = Literal["", "unknown", "yes", "no"]
"""How to read an uncertain or blank finding: as unknown, present or absent; "" if this is not configured."""


ImageRef = tuple[Path, int]
"""A file and a frame number, starting at 1; 0 for a single-frame file."""


class ImageId(NamedTuple):
    """What `datavector.data.image_identity` knows an image by. It is empty if the file cannot be read.

    Attributes:
        pixels: a digest of the stored pixels, which is the image's identity.
        rendering: a digest of the metadata that change the decoded image. Another one is an edit of the same image.
        stamp: the size and times with which the file was read; None if the digests are of an earlier reading.
    """

    pixels: str = ""
    rendering: str = ""
    stamp: tuple[int, int, int] | None = None

    @property
    def key(self) -> str:
        """Images with the same key decode alike."""
        return self.pixels + self.rendering

    @property
    def is_readable(self) -> bool:
        return self.stamp is not None


@dataclass(frozen=True, order=True)
class ImageRecord:
    """One labelled sample: an image, or a case (several images with a study-level label).

    Attributes:
        labels: the class; for multi-label data, one class per finding that is known to be present or absent.
        split: "train", "val", "test", or "" if not assigned yet.
        group: the patient's ID as the data list it, or "" if there is none.
        frame: the frame number, starting at 1; 0 requires a single-frame file.
        subgroups: patient attributes from the manifest, such as {"sex": "female"}. Ignored in comparisons.
        study: identifies a case among those of its patient: a study ID from the manifest or DICOM header, or a folder.
            "" if the file itself identifies the case, and for image-level labels.
        extra_images: the remaining images of a case, in order. `path` and `frame` refer to the first image.
        series_kind: the kind of series that was selected automatically, such as "MR axial T1". "" if the user selected
            the series, and for image-level labels.
        ids: one for each image; empty until the record is identified.
        dicom_person: a digest of the person whom the DICOM header names, whatever `group` says; "" if it names none.
        joint_id: if the patient has several IDs, the lowest of them; otherwise "".
    """

    path: Path
    labels: tuple[str, ...]
    split: str = ""
    group: str = ""
    frame: int = 0
    subgroups: Mapping[str, str] = field(default_factory=dict, compare=False)
    study: str = field(default="", compare=False)
    extra_images: tuple[ImageRef, ...] = ()
    series_kind: str = field(default="", compare=False)
    ids: tuple[ImageId, ...] = field(default=(), compare=False)
    dicom_person: str = field(default="", compare=False)
    joint_id: str = field(default="", compare=False)

    @property
    def patient_id(self) -> str:
        """One ID for all of a patient's images, or "" if they have none."""
        return self.joint_id or self.group

    @property
    def patient(self) -> str:
        """Who this is, for splitting and counting. Without an ID, each study or else each file is a patient."""
        return self.patient_id or self.study or str(self.path)

    @property
    def image_refs(self) -> tuple[ImageRef, ...]:
        """All images of the record, in order."""
        return ((self.path, self.frame), *self.extra_images)

    @property
    def pixels(self) -> tuple[str, ...]:
        """The sorted digests of its images' pixels, as far as they are known. New names can reorder a case's images."""
        return tuple(sorted(image.pixels for image in self.ids if image.pixels))

    def split_into_images(self) -> list[ImageRecord]:
        """Return one record per image of a case.

        All get the same non-empty `group` and `study`, so that the case can be recognized. If the record has no study,
        the path of its first file is used; if it has no patient, the study is.
        """
        study = self.study or str(self.path)
        group = self.group or study
        return [
            ImageRecord(path, self.labels, self.split, group, frame, self.subgroups, study, joint_id=self.joint_id)
            for path, frame in self.image_refs
        ]

    @property
    def label(self) -> str:
        """The labels joined as in a manifest cell."""
        return LABEL_SEPARATOR.join(self.labels)


DigestFiles = Callable[[Sequence[ImageRecord], Set[Path]], Mapping[Path, str]]
"""Returns the pixel digests of the records' files and of objectors' files, as `KnownFiles.digest_files` does."""


@dataclass(frozen=True)
class ManifestOptions:
    """How to interpret the columns and labels of a hospital's manifest or image folder.

    For example `ManifestOptions(columns={"label": "Diagnose"}, labels={"MEL": "melanoma"})`.

    Attributes:
        columns: maps a standard column (file, label, split, group, frame, study) to its name in the manifest.
        labels: maps the hospital's labels to classes, or to findings for multi-label data. Mapping to "" skips the
            images. If the classes are known, the key "*" matches every label that is neither a class nor mapped.
        root: the folder that the manifest's paths are relative to; by default the manifest's folder.
        classes: the base model's classes, if known.
        select: keeps only the rows with these values, such as {"Frontal/Lateral": "Frontal"}; "AP|PA" accepts either.
            For case-level labels, SERIES_FILTER_KEY selects the series.
        consent: the values that mean yes, in the same form. Any other answer excludes the patient.
        uncertain: multi-label only: the meaning of -1.
        blank: multi-label only: the meaning of an empty cell.
        annotated_findings: multi-label only: the findings that were annotated on every image, for manifests that list
            only the present ones. By default, every finding that the manifest lists for any image.
        subgroup_columns: the columns that define subgroups; by default those for sex, age and device.
        encoding: the codec of a manifest that is a text file.
        ignore_columns, ignore_sheets: those that the hospital has declared irrelevant. They are not read.
        joins_ids: whether IDs such as 7 and 007 are one patient (see `patient_identity`).
        one_image_per_patient: whether the hospital has declared that, so that its images need no IDs.
        defers_fault: whether labels that would be misread give an `Index.fault` instead of an error. The images must
            then not be used, but an agent can still delete what objections and erasures exclude.
        digest_files: a `KnownFiles.digest_files` that remembers, so that the search for copies reads no file twice.
        allows_unread_consent: only for counting and deleting; such images must not be used.
        on_rows: gets a manifest's rows once their patients and answers are known, and before their files and labels are
            checked. So an agent can remember the objections of an export that is then refused.
    """

    columns: Mapping[str, str] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    root: Path | None = None
    classes: Classes = UNNAMED_CLASSES
    uncertain: CellMeaning = ""
    blank: CellMeaning = ""
    annotated_findings: Sequence[str] = ()
    subgroup_columns: Sequence[str] = ()
    select: Mapping[str, str] = field(default_factory=dict)
    consent: Mapping[str, str] = field(default_factory=dict)
    encoding: str = "utf-8"
    ignore_columns: Sequence[str] = ()
    ignore_sheets: Sequence[str] = ()
    joins_ids: bool = True
    one_image_per_patient: bool = False
    defers_fault: bool = False
    digest_files: DigestFiles | None = None
    allows_unread_consent: bool = False
    on_rows: Callable[[Sequence[Any]], None] | None = None  # of `IndexRow`s

    @property
    def findings(self) -> Sequence[str]:
        """The findings of a multi-label base model; empty for other models, or if the model is unknown."""
        return self.classes.output_names if self.classes.is_multilabel else ()


def assign_splits(
    records: Sequence[ImageRecord],
    *,
    validation: float,
    seed: int,
    test: float = 0,
    was_trained_on: Callable[[ImageRecord], bool] = lambda _: False,
    classes: Classes = UNNAMED_CLASSES,
    train_on_validation: bool = False,
) -> list[ImageRecord]:
    """Assign "train", "val" or "test" to every record, and return the records sorted.

    Splits given in the data are kept, and unassigned images follow the other images of their patient.

    - If no image is marked "test", the fraction `test` of each class's patients becomes a stable test set.
    - If no image is marked "val", about the fraction `validation` of each class's training images becomes "val", as
      closely as whole patients allow. Every class with two or more images keeps one for training. The choice depends
      on `seed` and on the paths relative to their common folder, not on that folder's location or the file order.

    Args:
        validation: the validation fraction, in [0, 1).
        test: the test fraction, in [0, 1).
        was_trained_on: returns whether an earlier fine-tuning run used this image or its patient. Such a patient is
            never chosen for the test set.
        classes: the base model's classes.
        train_on_validation: if there is a test set, all other images train, even those marked "val".
    """
    if not 0 <= validation < 1:
        raise UsageError(
            f"the validation fraction is {validation}", remedy="give a fraction of at least 0 and less than 1"
        )
    records = _inherit_group_splits(records)
    if train_on_validation:
        merged = [_with_split(record, "test" if record.split == "test" else "train") for record in records]
        merged = assign_splits(merged, validation=0, seed=seed, test=test, was_trained_on=was_trained_on)
        if any(record.split == "test" for record in merged):
            return merged
    if test and not any(record.split == "test" for record in records):
        test_records = _choose_test_set(
            [record for record in records if record.split in ("", "train")], test, was_trained_on
        )
        records = [_with_split(record, "test" if record in test_records else record.split) for record in records]
    candidates = sorted(record for record in records if record.split in ("", "train"))
    has_validation_split = any(record.split == "val" for record in records)
    validation_records = set[ImageRecord]()
    if not has_validation_split and validation != 0:
        validation_records = _choose_validation_set(candidates, validation, seed, is_multilabel=classes.is_multilabel)
    return sorted(
        _with_split(record, "val" if record in validation_records else record.split or "train") for record in records
    )


def count_record_images(records: Iterable[ImageRecord]) -> int:
    """Count the images of all records. A case has several."""
    return sum(1 + len(record.extra_images) for record in records)


def count_classes(records: Iterable[ImageRecord]) -> Counter[str]:
    """Count the records per class. A multi-label record counts once for each of its labels."""
    return Counter(label for record in records for label in record.labels)


def collect_classes(records: Iterable[ImageRecord], template: Classes = UNNAMED_CLASSES) -> Classes:
    """Collect the sorted classes that occur in the records.

    Args:
        template: determines whether the result is multi-label (with both classes of each finding) and case-level.
    """
    labels = count_classes(records)
    if template.is_multilabel:
        return multilabel_classes(
            sorted({label.removeprefix(NEGATIVE_PREFIX) for label in labels}), max_images=template.max_images
        )
    return Classes(sorted(labels), max_images=template.max_images)


def require_known_labels(records: Iterable[ImageRecord], classes: Sequence[str]) -> None:
    """Raise DataError if a label is not one of `classes`. Labels that may be patient names are not quoted."""
    unknown = count_classes(records)
    # Deleting a missing key from a Counter is not an error.
    for label in classes:
        del unknown[label]
    if not unknown:
        return
    labels = sorted(unknown)
    unit = Classes(classes).unit
    is_too_many = len(labels) > MAX_LABELS_IN_MESSAGE
    advice = ""
    if is_too_many or not any(resembles(label, name) for label in labels for name in classes):
        advice = "if they are patients, write a manifest with one row for each and the columns patient,label; else "
    quotable = [] if is_too_many else [label for label in labels if may_show_label(label, classes)]
    if quotable:
        names = [repr(label) for label in quotable]
        example = names[0]
        if len(quotable) < len(labels):
            names.append(format_count(len(labels) - len(quotable), "other label"))
    else:
        names = [f"for {format_count(len(labels), 'label')}"]
        example = "LABEL"
    joined_count = sum(LABEL_SEPARATOR in label for label in labels)
    if joined_count:
        sample = "a case" if unit == "case" else "an image"
        names[-1] += (
            f", of which {joined_count} join several findings with {LABEL_SEPARATOR}, while {sample} has one label"
        )
        advice = "skip all labels that are not classes with '*' = '' under [data.labels]; or "
    raise DataError(
        f"the model has no class {format_list(names, MAX_LABELS_IN_MESSAGE)} ({unknown.total()} {unit}s); "
        f"its classes are {', '.join(classes)}",
        remedy=f"{advice}map each label to a class under [data.labels] in a TOML file given with --config, "
        f"such as {example} = 'CLASS', where '' skips the {unit}s; a new class needs a new base model",
    )


def _inherit_group_splits(records: Sequence[ImageRecord]) -> list[ImageRecord]:
    """Give unassigned records the split of their patient: "test" if any image is in it, else "val", else "train"."""
    splits: dict[str, str] = {}
    for split in ("train", "val", "test"):
        splits |= {record.patient_id: split for record in records if record.patient_id and record.split == split}
    return [_with_split(record, record.split or splits.get(record.patient_id, "")) for record in records]


def _with_split(record: ImageRecord, split: str) -> ImageRecord:
    """A faster `replace(record, split=split)`, which would take a second per 100,000 records."""
    if record.split == split:
        return record
    other_fields = record.group, record.frame, record.subgroups, record.study, record.extra_images, record.series_kind
    return ImageRecord(
        record.path, record.labels, split, *other_fields, record.ids, record.dicom_person, record.joint_id
    )


def _choose_test_set(
    candidates: Sequence[ImageRecord], fraction: float, was_trained_on: Callable[[ImageRecord], bool]
) -> set[ImageRecord]:
    """Choose the `fraction` of each class's patients whose IDs hash lowest, and return their records.

    The choice depends on no seed or folder, and changes little when images are added or removed.

    A class for which this gives fewer than MIN_TEST_PATIENTS_PER_CLASS patients contributes none.
    """
    keys = patient_keys(candidates)
    training_patients = {key for record, key in zip(candidates, keys, strict=True) if was_trained_on(record)}
    sort_key = cache(partial(_shuffle_key, 0))
    chosen = set[str]()
    for patients in _patients_by_class(candidates, keys):
        count = math.floor(fraction * len(patients) + 0.5)
        eligible = sorted(patients - training_patients, key=lambda name: sort_key(f"test\0{name}"))[:count]
        if len(eligible) >= MIN_TEST_PATIENTS_PER_CLASS:
            chosen.update(eligible)
    return {record for record, key in zip(candidates, keys, strict=True) if key in chosen}


def sufficient_test_fraction(records: Sequence[ImageRecord], max_fraction: float) -> float:
    """Return the lowest fraction that gives enough test patients, in total and in each class that can have any.

    All classes get the same fraction, or accuracy and predictive values would be those of another class mix.
    """
    keys = patient_keys(records)
    class_sizes = [len(patients) for patients in _patients_by_class(records, keys)]
    testable_sizes = [size for size in class_sizes if max_fraction * size + 0.5 >= MIN_TEST_PATIENTS_PER_CLASS]
    if not testable_sizes:
        return max_fraction
    for_total = SUFFICIENT_TEST_PATIENTS / len(set(keys))
    return min(max_fraction, max(for_total, SUFFICIENT_TEST_PATIENTS_PER_CLASS / min(testable_sizes)))


def _patients_by_class(records: Iterable[ImageRecord], keys: Iterable[str]) -> Iterable[set[str]]:
    patients: defaultdict[str, set[str]] = defaultdict(set)
    for record, key in zip(records, keys, strict=True):
        for label in record.labels:
            patients[label].add(key)
    return patients.values()


def patient_keys(records: Sequence[ImageRecord], *, min_path_parts: int = 1) -> list[str]:
    """Return each record's patient ID, else its study, else the shortest end of its path that no other file has."""
    ambiguous = {record.path for record in records if not (record.patient_id or record.study)}
    ends: dict[Path, str] = {}
    length = min_path_parts
    while ambiguous:
        ends |= {path: "/".join(path.parts[-length:]) for path in ambiguous}
        counts = Counter(ends[path] for path in ambiguous)
        ambiguous = {path for path in ambiguous if counts[ends[path]] > 1}
        length += 1
    return [record.patient_id or record.study or ends[record.path] for record in records]


def _choose_validation_set(
    candidates: Sequence[ImageRecord], validation: float, seed: int, *, is_multilabel: bool
) -> set[ImageRecord]:
    """Choose the validation records greedily: add a patient if that brings the class counts closer to their targets.

    For multi-label data, rare classes weigh more. Otherwise the many images without a finding would dominate.
    """
    if not candidates:
        return set()
    groups = _shuffled_groups(candidates, seed)
    totals = count_classes(candidates)
    target = {label: min(math.floor(validation * count + 0.5), count - 1) for label, count in totals.items()}
    weights = {label: 1 / max(count, 1) if is_multilabel else 1 for label, count in target.items()}
    chosen_counts: Counter[str] = Counter()
    chosen: set[ImageRecord] = set()
    for group in groups:
        group_counts = count_classes(group)
        gain = sum(
            weights[label]
            * (
                abs(target[label] - chosen_counts[label])
                - abs(target[label] - chosen_counts[label] - group_counts[label])
            )
            for label in group_counts
        )
        if gain > 0 and _leaves_training_image(totals, chosen_counts, group_counts):
            chosen_counts.update(group_counts)
            chosen.update(group)
    if not chosen:  # every target rounds to 0, or every group is larger than twice the target
        smallest_group = min(
            (group for group in groups if _leaves_training_image(totals, Counter(), count_classes(group))),
            key=len,
            default=[],
        )
        chosen.update(smallest_group)
    return chosen


def _shuffled_groups(candidates: Sequence[ImageRecord], seed: int) -> list[list[ImageRecord]]:
    """Group the records by patient, and shuffle the groups. A file without a patient is a group of its own.

    The order depends only on `seed`, the patient IDs and the relative paths.
    """
    files = [os.path.split(record.path) for record in candidates]
    folders = {folder: os.path.normpath(Path(folder).absolute()) for folder in {folder for folder, _ in files}}
    common = os.path.commonpath(folders.values())
    groups: defaultdict[str, list[ImageRecord]] = defaultdict(list)
    for record, (folder, name) in zip(candidates, files, strict=True):
        file = f"{folders[folder]}/{name}".removeprefix(common).lstrip("/")
        groups[f"group\0{record.patient_id}" if record.patient_id else f"file\0{file}"].append(record)
    return [groups[key] for key in sorted(groups, key=lambda key: _shuffle_key(seed, key))]


def _shuffle_key(seed: int, key: str) -> bytes:
    """Hash a key with the seed, to get a reproducible pseudo-random order."""
    return hashlib.sha256(f"{seed}\0{key}".encode(errors="surrogateescape")).digest()  # names need not be UTF-8


def _leaves_training_image(totals: Counter[str], chosen_counts: Counter[str], group_counts: Counter[str]) -> bool:
    """Return whether every class of a group keeps a training image if the group also moves to validation."""
    return all(totals[label] - chosen_counts[label] - count >= 1 for label, count in group_counts.items())
