"""Checks of who is who: patients on both sides of a split, and folders or numbers that may stand for something else."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from statistics import median

from datavector.data.checks.remarks import Remark
from datavector.data.records import Record
from datavector.labels import Classes
from datavector.utils.console import format_count, format_list
from datavector.utils.names import key, plain

UNMARKED = 0.05  # a larger share of images without a patient is worth a warning
LARGE, FEWEST = 1 / 3, 10  # a patient with such a share of the images, and with so many, may be none
SLICES = 20  # so many images of a patient with one label may be all slices of a study
NUMBER = re.compile(r"\D*(\d{1,6})")  # the name of a patient who is numbered
GAPS = 1.2  # the largest number of a class, as a multiple of its patients, if these have numbers of their own
NAMESAKES = 3  # file names of each class that are in several folders: fewer may be chance
VIEWS = {  # folders with such names stand for a side, a view or a series
    "left", "right", "l", "r", "links", "rechts", "od", "os", "cc", "mlo", "lcc", "rcc", "lmlo", "rmlo", "ap", "pa",
    "lat", "lateral", "frontal", "axial", "coronal", "sagittal", "t1", "t2", "flair", "dwi", "adc", "pre", "post",
    "before", "after",
}  # fmt: skip
DAY = re.compile(r"(?:19|20)\d\d[-_. ]?[01]\d[-_. ]?[0-3]\d|[0-3]\d[-_. ][01]\d[-_. ](?:19|20)\d\d")
NAME_THEM = "name the patients in a table with a column patient (`--list` writes one), or make a folder for each"

Patients = Mapping[str, Sequence[Record]]
"""The images of each patient."""


def about_patients(records: Sequence[Record], classes: Classes) -> list[Remark]:
    """Finds patients in several splits, images without a patient, and groups that may be no patients.

    Args:
        classes: with several labels an image, a patient may well have all of them.
    """
    patients: defaultdict[str, list[Record]] = defaultdict(list)
    for record in records:
        patients[record.group].append(record)
    unmarked, unit = patients.pop("", []), classes.unit
    torn = [(images[0],) for images in patients.values() if len({record.split or "train" for record in images}) > 1]
    found = []
    if not patients and unmarked:
        text = (
            f"Nothing tells patients apart. If some have several {unit}s, these come into training and validation, and "
            "results look better than they are: make a subfolder for each patient, or a column patient."
        )
        found.append(Remark("warning", "patients", text))
    elif len(unmarked) > UNMARKED * len(records):
        text = f"{format_count(len(unmarked), f'{unit} has', f'{unit}s have')} no patient. Each counts as a patient of its own."
        found.append(Remark("warning", "patients", text, tuple((record,) for record in unmarked)))
    if torn:
        text = (
            f"{format_count(len(torn), 'patient has', 'patients have')} {unit}s in more than one split, which makes results "
            f"look better than they are: give all {unit}s of a patient the same one, or none."
        )
        found.append(Remark("warning", "torn patients", text, tuple(torn)))
    found += _about_namesakes(patients)
    found += _about_numbers(patients, unit)
    if classes.is_multilabel:
        return [*found, *_about_large(patients, len(records), classes)]
    return [
        *found,
        *(_about_views(patients, unit) or _about_large(patients, len(records), classes)),
        *([] if classes.is_case_level else _about_slices(patients)),
    ]


def in_several_splits(people: Iterable[Sequence[Record]]) -> list[tuple[Record, ...]]:
    """An image of each split for people whose images are in more than one."""
    found = ({record.split or "train": record for record in images} for images in people)
    return [tuple(splits.values()) for splits in found if len(splits) > 1]


def _about_namesakes(patients: Patients) -> list[Remark]:
    """Finds people who seem to be several patients: by side (12 L, 12 R), by day, or by another spelling."""
    people = defaultdict[str, list[str]](list)
    for name in patients:
        parts = re.split(r"[\W_]+", DAY.sub(" ", plain(name)))
        people[key("".join(part for part in parts if part not in VIEWS))].append(name)
    people.pop("", None)
    several = [names for names in people.values() if len(names) > 1]
    torn = in_several_splits([record for name in names for record in patients[name]] for names in several)
    if not torn or len(people) == 1:
        return []
    text = (
        f"{format_count(len(torn), 'person seems', 'people seem')} to be several patients, by side, by day or by another "
        "spelling, of whom some train and others do not. If that is so, results look better than they are: "
        f"{NAME_THEM}."
    )
    return [Remark("warning", "torn patients", text, tuple(torn))]


def numbered_anew(records: Iterable[Record]) -> set[str]:
    """The patients who may be several people, as the numbers of patients begin anew in each class.

    Where patients are numbered once, most numbers of a class are missing, since they are in another one.
    """
    numbers, labels = defaultdict[str, set[int]](set), defaultdict[str, set[str]](set)
    for record in records:
        if record.labels and (found := NUMBER.fullmatch(record.group)):
            numbers[record.label].add(int(found[1]))
            labels[record.group].add(record.label)
    anew = {label for label, own in numbers.items() if len(own) >= NAMESAKES and max(own) <= GAPS * len(own)}
    return {patient for patient, own in labels.items() if len(own & anew) > 1}


def _about_numbers(patients: Patients, unit: str) -> list[Remark]:
    shared = numbered_anew(chain.from_iterable(patients.values()))
    if not shared:
        return []
    text = (
        f"{format_count(len(shared), 'patient has', 'patients have')} {unit}s of several classes, and numbers begin anew in "
        "each class. If these are different people, give each a name of his own: `--list` marks them with a question "
        "mark."
    )
    return [Remark("warning", "patients", text, tuple((patients[name][0],) for name in sorted(shared)))]


def _about_views(patients: Patients, unit: str) -> list[Remark]:
    """Finds patients that are called as sides or views are, or who share the names of their files."""
    views = sorted(name for name in patients if name.lower() in VIEWS)
    if 2 * len(views) >= len(patients) > 0:
        text = (
            f"What counts as patients is called {format_list(views)}. If each has {unit}s of several people, these train "
            f"and validate, and results look better than they are: {NAME_THEM}."
        )
        return [Remark("warning", "patients", text)]
    files = defaultdict[str, list[Record]](list)
    for images in patients.values():
        for record in images:
            files[record.path.name].append(record)
    again = [images for images in files.values() if len({record.group for record in images}) > 1]
    # Names such as 1.jpg are there in all classes. Names of people have one label wherever they are.
    labels = Counter(images[0].label for images in again)
    by_chance = any(len({record.labels for record in images}) > 1 for images in again)
    by_label = any(plain(images[0].label) in plain(images[0].path.name) for images in again)
    if by_chance or by_label or len(labels) < 2 or min(labels.values()) < NAMESAKES:
        return []
    text = (
        f"{format_count(len(again), 'file name belongs', 'file names belong')} to several patients each, with one label. "
        "If a name stands for a person, this one may train and validate, and results look better than they are: "
        f"{NAME_THEM}."
    )
    return [Remark("warning", "patients", text, tuple(map(tuple, again)))]


def _about_slices(patients: Patients) -> list[Remark]:
    """Finds classes whose patients have many images each, all with one label, as if a study had been labelled."""
    counts = defaultdict[str, list[int]](list)
    for images in patients.values():
        if len({record.labels for record in images}) == 1:
            counts[images[0].label].append(len(images))
    many = {label: round(median(own)) for label, own in counts.items() if median(own) >= SLICES}
    if len(many) < 2:  # where only the healthy have all their slices, somebody has chosen the others
        return []
    least, most = min(many.values()), max(many.values())
    text = (
        f"{least if least == most else f'{least} to {most}'} images of a patient have one label, as a rule. Slices "
        "without the finding teach what is wrong: keep those that show it."
    )
    return [Remark("warning", "slices", text)]


def _about_large(patients: Patients, count: int, classes: Classes) -> list[Remark]:
    """Finds patients with a large share of the images, or with images of all classes: they may be several people."""
    large = [images for images in patients.values() if len(images) >= max(FEWEST, LARGE * count)]
    mixed = [
        images
        for images in patients.values()
        if not classes.is_multilabel and len({record.labels for record in images}) == len(classes) > 1
    ]
    if len(classes) < 3 and 2 * len(mixed) < len(patients):  # people may have both of two classes
        mixed = []
    whats = [f"a third of all {classes.unit}s or more"] if large else []
    whats += [f"{classes.unit}s of all classes"] if mixed else []
    if not whats:
        return []
    odd = {images[0]: None for images in (*large, *mixed)}
    text = (
        f"{format_count(len(odd), 'patient has', 'patients have')} {', or '.join(whats)}. If that is a view, a day or a "
        f"placeholder instead of a person, {NAME_THEM}."
    )
    return [Remark("warning", "large patients", text, tuple((record,) for record in odd))]
