"""Check for patient leakage: one person in several splits, and patient IDs that may stand for something else."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from statistics import median

from datavector.data.checks.remark_type import Remark
from datavector.data.records import ImageRecord
from datavector.labels import Classes
from datavector.utils.console import format_count, format_list
from datavector.utils.names import fold_case, normalize_patient_id

MAX_UNIDENTIFIED_FRACTION = 0.05  # a larger fraction of images without a patient gives a warning
LARGE_PATIENT_FRACTION = 1 / 3  # a "patient" with this fraction of all images may be several people
MIN_LARGE_PATIENT_IMAGES = 10
MIN_WHOLE_STUDY_IMAGES = 20  # this many images of a patient with one label may be all slices of a study
NUMBERED_PATIENT = re.compile(r"\D*(\d{1,6})")
# A class is numbered separately if its highest patient number is at most this multiple of its patient count.
MAX_NUMBERING_SPARSITY = 1.2
MIN_COINCIDENCES = 3  # fewer repeated file names or patient numbers per class may be chance
VIEW_NAMES = {  # folders with such names stand for a side, a view or a series
    "left", "right", "l", "r", "links", "rechts", "od", "os", "cc", "mlo", "lcc", "rcc", "lmlo", "rmlo", "ap", "pa",
    "lat", "lateral", "frontal", "axial", "coronal", "sagittal", "t1", "t2", "flair", "dwi", "adc", "pre", "post",
    "before", "after",
}  # fmt: skip
DATE_PATTERN = re.compile(r"(?:19|20)\d\d[-_. ]?[01]\d[-_. ]?[0-3]\d|[0-3]\d[-_. ][01]\d[-_. ](?:19|20)\d\d")
IDENTIFY_PATIENTS_REMEDY = (
    "name the patients in a manifest with a column patient (`--write-manifest` writes one), or make a folder for each"
)

RecordsByPatient = Mapping[str, Sequence[ImageRecord]]
"""The images of each patient."""


def check_patients(records: Sequence[ImageRecord], classes: Classes, *, needs_ids: bool = True) -> list[Remark]:
    """Find patients in several splits, images without a patient, and patient IDs that may not be people.

    Args:
        classes: the dataset's classes. With multi-label data, a patient may legitimately have all of them.
        needs_ids: False if each patient has one sample.
    """
    patients: defaultdict[str, list[ImageRecord]] = defaultdict(list)
    for record in records:
        patients[record.patient_id].append(record)
    unidentified = [record for record in patients.pop("", []) if needs_ids]
    unit = classes.unit
    remarks = []
    if not patients and unidentified:
        text = (
            f"Patients are not identified. One patient's {unit}s can then be in both training and test data, "
            "so that results look better than they are. Give each patient a subfolder, or add the column `patient` "
            "to the manifest."
        )
        remarks.append(Remark("warning", "patients", text))
    elif len(unidentified) > MAX_UNIDENTIFIED_FRACTION * len(records):
        subject = format_count(len(unidentified), f"{unit} has", f"{unit}s have")
        text = f"{subject} no patient. Each counts as a separate patient."
        remarks.append(Remark("warning", "patients", text, tuple((record,) for record in unidentified)))
    remarks += check_torn_patients(records, unit)
    remarks += _check_id_variants(patients)
    remarks += _check_reused_numbers(patients, unit)
    if classes.is_multilabel:
        return [*remarks, *_check_large_patients(patients, len(records), classes)]
    return [
        *remarks,
        *(_check_view_folders(patients, unit) or _check_large_patients(patients, len(records), classes)),
        *([] if classes.is_case_level else _check_study_level_labels(patients)),
    ]


def check_torn_patients(records: Iterable[ImageRecord], unit: str) -> list[Remark]:
    """Find patients in several splits. That is a fault if one is the test split: the others only select an epoch."""
    patients = defaultdict[str, list[ImageRecord]](list)
    for record in records:
        if record.group and record.split:  # an unassigned sample will follow its patient
            patients[record.group].append(record)
    leaks = find_split_leaks(patients.values())
    tested = [leak for leak in leaks if any(record.split == "test" for record in leak)]
    if not leaks:
        return []
    text = (
        f"{format_count(len(tested or leaks), 'patient has', 'patients have')} {unit}s in both training and "
        f"{'test' if tested else 'validation'} data, which makes results look better than they are: give all {unit}s "
        "of a patient the same split, or none. If they are different people, give each their own ID or folder name."
    )
    return [Remark("fault" if tested else "warning", "torn patients", text, tuple(tested or leaks))]


def find_split_leaks(people: Iterable[Sequence[ImageRecord]]) -> list[tuple[ImageRecord, ...]]:
    """For each person whose images are in more than one split, return one image of each split."""
    examples_per_person = ({record.split or "train": record for record in images} for images in people)
    return [tuple(splits.values()) for splits in examples_per_person if len(splits) > 1]


def _check_id_variants(patients: RecordsByPatient) -> list[Remark]:
    """Find people who seem to have several patient IDs: by side (12 L, 12 R), by date, or by spelling."""
    people = defaultdict[str, list[str]](list)
    for name in patients:
        parts = re.split(r"[\W_]+", DATE_PATTERN.sub(" ", fold_case(name)))
        people[normalize_patient_id("".join(part for part in parts if part not in VIEW_NAMES))].append(name)
    people.pop("", None)
    variant_groups = [names for names in people.values() if len(names) > 1]
    leaks = find_split_leaks([record for name in names for record in patients[name]] for names in variant_groups)
    if not leaks or len(people) == 1:
        return []
    text = (
        f"{format_count(len(leaks), 'person seems', 'people seem')} to be several patients, by side, by day or by "
        "another spelling, that are in different splits. If that is so, results look better than they are: "
        f"{IDENTIFY_PATIENTS_REMEDY}."
    )
    return [Remark("warning", "torn patients", text, tuple(leaks))]


def find_reused_patient_numbers(records: Iterable[ImageRecord]) -> set[str]:
    """Find the patient IDs that may be several people, because the numbering restarts in each class.

    With one global numbering, each class lacks most numbers, because they belong to other classes.
    """
    numbers = defaultdict[str, set[int]](set)
    labels = defaultdict[str, set[str]](set)
    for record in records:
        if record.labels and (match := NUMBERED_PATIENT.fullmatch(record.group)):
            numbers[record.label].add(int(match[1]))
            labels[record.group].add(record.label)
    renumbered_classes = {
        label
        for label, members in numbers.items()
        if len(members) >= MIN_COINCIDENCES and max(members) <= MAX_NUMBERING_SPARSITY * len(members)
    }
    return {patient for patient, members in labels.items() if len(members & renumbered_classes) > 1}


def _check_reused_numbers(patients: RecordsByPatient, unit: str) -> list[Remark]:
    reused = find_reused_patient_numbers(chain.from_iterable(patients.values()))
    if not reused:
        return []
    text = (
        f"{format_count(len(reused), 'patient has', 'patients have')} {unit}s of several classes, and numbering "
        "restarts in each class. If these are different people, give each a unique ID: `--write-manifest` marks "
        "them with a question mark."
    )
    return [Remark("warning", "patients", text, tuple((patients[name][0],) for name in sorted(reused)))]


def _check_view_folders(patients: RecordsByPatient, unit: str) -> list[Remark]:
    """Find "patients" that are named like sides or views, or that share file names with each other."""
    views = sorted(name for name in patients if name.lower() in VIEW_NAMES)
    if 2 * len(views) >= len(patients) > 0:
        text = (
            f"The patient IDs are {format_list(views)}. If each has {unit}s of several people, these leak "
            f"across splits, and results look better than they are: {IDENTIFY_PATIENTS_REMEDY}."
        )
        return [Remark("warning", "patients", text)]
    records_by_file_name = defaultdict[str, list[ImageRecord]](list)
    for images in patients.values():
        for record in images:
            records_by_file_name[record.path.name].append(record)
    repeated = [images for images in records_by_file_name.values() if len({record.group for record in images}) > 1]
    # Generic names such as 1.jpg occur in all classes, whereas a person's name always has the same label.
    labels = Counter(images[0].label for images in repeated)
    are_generic_names = any(len({record.labels for record in images}) > 1 for images in repeated)
    are_named_after_labels = any(fold_case(images[0].label) in fold_case(images[0].path.name) for images in repeated)
    if are_generic_names or are_named_after_labels or len(labels) < 2 or min(labels.values()) < MIN_COINCIDENCES:
        return []
    text = (
        f"{format_count(len(repeated), 'file name belongs', 'file names belong')} to several patients each, with one "
        "label. If a name stands for a person, that person may be in several splits, and results look better than "
        f"they are: {IDENTIFY_PATIENTS_REMEDY}."
    )
    return [Remark("warning", "patients", text, tuple(map(tuple, repeated)))]


def _check_study_level_labels(patients: RecordsByPatient) -> list[Remark]:
    """Find classes whose patients have many images with one label, which suggests that whole studies were labelled."""
    counts = defaultdict[str, list[int]](list)
    for images in patients.values():
        if len({record.labels for record in images}) == 1:
            counts[images[0].label].append(len(images))
    medians = {
        label: round(median(image_counts))
        for label, image_counts in counts.items()
        if median(image_counts) >= MIN_WHOLE_STUDY_IMAGES
    }
    # One such class is expected: every slice of a healthy patient is healthy, and the other slices were hand-picked.
    if len(medians) < 2:
        return []
    lowest = min(medians.values())
    highest = max(medians.values())
    text = (
        f"{lowest if lowest == highest else f'{lowest} to {highest}'} images of a patient have one label, as a rule. "
        "Slices without the finding are label noise: keep only those that show it."
    )
    return [Remark("warning", "slices", text)]


def _check_large_patients(patients: RecordsByPatient, sample_count: int, classes: Classes) -> list[Remark]:
    """Find patients with a large fraction of the images, or with all classes: they may be several people."""
    large = [
        images
        for images in patients.values()
        if len(images) >= max(MIN_LARGE_PATIENT_IMAGES, LARGE_PATIENT_FRACTION * sample_count)
    ]
    mixed = [
        images
        for images in patients.values()
        if not classes.is_multilabel and len({record.labels for record in images}) == len(classes) > 1
    ]
    if len(classes) < 3 and 2 * len(mixed) < len(patients):  # people may have both of two classes
        mixed = []
    reasons = [f"a third of all {classes.unit}s or more"] if large else []
    reasons += [f"{classes.unit}s of all classes"] if mixed else []
    if not reasons:
        return []
    suspects = {images[0]: None for images in (*large, *mixed)}
    text = (
        f"{format_count(len(suspects), 'patient has', 'patients have')} {', or '.join(reasons)}. If that is a view, a "
        f"day or a placeholder instead of a person, {IDENTIFY_PATIENTS_REMEDY}."
    )
    return [Remark("warning", "large patients", text, tuple((record,) for record in suspects))]
