"""The list of a hospital's images: one record for each, with its label, patient and split."""

from __future__ import annotations

import hashlib
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Final, Literal

from datavector.errors import DataError, UsageError
from datavector.labels import LABEL_SEPARATOR, NEGATIVE_PREFIX, UNNAMED_CLASSES, Classes, multilabel_classes
from datavector.utils.console import format_count, format_list
from datavector.utils.names import may_tell, resembles

TABLES: Final = (".csv", ".tsv", ".txt", ".xlsx", ".xlsm", ".xls", ".ods")
SERIES: Final = "SeriesDescription"  # in `Table.only`, where labels are of cases and a table has no such column
UNSURE: Final = "?"  # ends the name of a patient who may be several people, in tables that `--list` writes
REST: Final = "*"  # in `Table.labels`: all labels that are neither a class nor named there
MANIFEST: Final = "manifest.csv"
SPLITS: Final = {
    "train": "train", "training": "train", "val": "val", "valid": "val", "validation": "val",
    "test": "test", "testing": "test",
}  # fmt: skip
FEWEST_TESTED = 5  # patients of a class in a test part: of fewer a hospital tells nothing
MOST_LABELS = 12  # a message with more unknown labels does not list them: they may be patients' names


Answer = Literal["", "unknown", "yes", "no"]
"""What a cell means that says neither that a finding is there nor that it is not; "" if nobody has said it."""


Picture = tuple[Path, int]
"""A file and the number of its picture, from 1; 0 if the file has only one."""


@dataclass(frozen=True, order=True)
class Record:
    """One image, or one case: several pictures that have their labels together.

    Attributes:
        labels: the class; of several labels an image those that are known.
        split: "train", "val", "test", or "" if it is undecided.
        group: the patient, or "" if unknown. All images of a group get the same split.
        frame: which picture of the file, from 1; 0 if the file must have only one.
        traits: what a table says of the patient, such as {"sex": "female"}. Records that differ in it alone are equal.
        study: the name of a case among those of its patient: a study's, as a table or DICOM header has it, or a
            folder's; "" if its file is its name, and for single images.
        others: the further pictures of a case, in their order. `path` and `frame` are of its first one.
        shows: the kind of a case's pictures, such as "MR axial T1"; "" if somebody has chosen it, or for single images.
    """

    path: Path
    labels: tuple[str, ...]
    split: str = ""
    group: str = ""
    frame: int = 0
    traits: Mapping[str, str] = field(default_factory=dict, compare=False)
    study: str = field(default="", compare=False)
    others: tuple[Picture, ...] = ()
    shows: str = field(default="", compare=False)

    @property
    def pictures(self) -> tuple[Picture, ...]:
        """All pictures of the record."""
        return ((self.path, self.frame), *self.others)

    def apart(self) -> list[Record]:
        """A record for each picture of a case. Its `group` and `study` name the case, even if nobody has named it."""
        name = self.study or str(self.path)
        of = self.traits, name
        return [Record(path, self.labels, self.split, self.group or name, frame, *of) for path, frame in self.pictures]

    @property
    def label(self) -> str:
        """The labels as tables have them."""
        return LABEL_SEPARATOR.join(self.labels)


@dataclass(frozen=True)
class Table:
    """The meaning of a hospital's columns and labels, in a table or folder.

    For example `Table(columns={"label": "Diagnose"}, labels={"MEL": "melanoma"})`.

    Attributes:
        columns: from our column (file, label, split, group, frame, study) to the table's, if it has no known name.
        labels: from the hospital's label to the class that it means. "" instead of a class leaves the images out. "*"
            stands for all labels that are neither a class nor named here, where the classes are known.
        root: the folder in which the table's paths begin; by default the table's own folder.
        classes: the base model's, if they are known. If an image has several labels, `labels` leads to findings, and
            the last three count.
        only: values that columns must have, such as {"Frontal/Lateral": "Frontal"}; several are joined: "AP|PA". Other
            lines are left out. Where labels are of cases, SERIES names the series to take.
        uncertain, blank: the meaning of -1 and of an empty cell.
        known: the findings that readers looked for, where a table lists those that are there. By default all that it
            lists for any image.
        by: columns that become traits of the records; by default those of sex, age and device.
        alone: True if each line must stand for itself, as a guarantee for single patients needs
            (`datavector.data.index.strict_manifest`).
    """

    columns: Mapping[str, str] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    root: Path | None = None
    classes: Classes = UNNAMED_CLASSES
    only: Mapping[str, str] = field(default_factory=dict)
    uncertain: Answer = ""
    blank: Answer = ""
    known: Sequence[str] = ()
    by: Sequence[str] = ()
    alone: bool = False

    @property
    def findings(self) -> Sequence[str]:
        """The base model's findings, if it has several labels an image, and is known."""
        return self.classes.output_names if self.classes.is_multilabel else ()


def assign_splits(
    records: Sequence[Record],
    *,
    validation: float,
    seed: int,
    test: float = 0,
    taught: Callable[[Record], bool] = lambda _: False,
    classes: Classes = UNNAMED_CLASSES,
) -> list[Record]:
    """Gives every record a split: "train", "val" or "test". Returns them sorted.

    Splits that the data name are kept, and undecided images follow others of their group.

    - If no image is marked "test", a share `test` of each class's patients becomes "test", once and for good.
    - If no image is marked "val", about a share `validation` of each class's training images becomes "val": as near to
      it as whole groups allow, and every class with two or more images keeps one for training. The choice depends on
      `seed` and on the paths relative to their common folder, not on where that folder lies or on the files' order.

    Args:
        validation, test: shares of the images, from 0 up to, not including, 1.
        taught: says whether an image, or another one of its patient, has taught a vector. Such patients never test.
        classes: the base model's.
    """
    if not 0 <= validation < 1:
        raise UsageError(f"the validation share is {validation}", remedy="give a share from 0 up to, not including, 1")
    records = _follow_groups(records)
    if test and not any(record.split == "test" for record in records):
        tested = _tested([record for record in records if record.split in ("", "train")], test, taught)
        records = [_in_split(record, "test" if record in tested else record.split) for record in records]
    candidates = sorted(record for record in records if record.split in ("", "train"))
    decided = any(record.split == "val" for record in records)
    chosen = (
        set() if decided or validation == 0 else _choose(candidates, validation, seed, several=classes.is_multilabel)
    )
    return sorted(_in_split(record, "val" if record in chosen else record.split or "train") for record in records)


def count_pictures(records: Iterable[Record]) -> int:
    """The number of pictures that records have. It is that of the records, unless they are cases."""
    return sum(1 + len(record.others) for record in records)


def count_classes(records: Iterable[Record]) -> Counter[str]:
    """The number of images of each class. An image with several labels counts for each class that is known of it."""
    return Counter(label for record in records for label in record.labels)


def classes_of(records: Iterable[Record], like: Classes = UNNAMED_CLASSES) -> Classes:
    """The classes that records name, sorted.

    Args:
        like: classes of the same kind: if an image has several labels, both classes of each finding are there. Labels
            are of the same pictures or cases.
    """
    labels = count_classes(records)
    if like.is_multilabel:
        return multilabel_classes(
            sorted({label.removeprefix(NEGATIVE_PREFIX) for label in labels}), pictures=like.pictures
        )
    return Classes(sorted(labels), pictures=like.pictures)


def require_known(records: Iterable[Record], classes: Sequence[str]) -> None:
    """Raises DataError if a label is not among the base model's `classes`."""
    unknown = count_classes(records)
    for label in classes:
        del unknown[label]
    if not unknown:
        return
    names, example, advice, unit = sorted(unknown), repr(min(unknown)), "", Classes(classes).unit
    if len(names) > MOST_LABELS or not any(resembles(name, each) for name in names for each in classes):
        advice = "if they are patients, write a table with a line for each, below the names patient,label; else "
    joined = sum(LABEL_SEPARATOR in name for name in names)
    told = [name for name in names if may_tell(name, classes)] if len(names) <= MOST_LABELS else []
    if not told:
        names, example = [f"for {format_count(len(names), 'label')}"], "LABEL"
    else:
        more = [f"{format_count(len(names) - len(told), 'other label')}"] if len(told) < len(names) else []
        names, example = [*map(repr, told), *more], repr(told[0])
    if joined:
        one = "a case" if unit == "case" else "an image"
        names[-1] += f", of which {joined} join several findings with {LABEL_SEPARATOR}, while {one} has one label"
        advice = "leave out all that are no class: '*' = '' below [data.labels]; or "
    raise DataError(
        f"the model has no class {format_list(names, MOST_LABELS)} ({unknown.total()} {unit}s); "
        f"its classes are {', '.join(classes)}",
        remedy=f"{advice}say which class is meant, in a TOML file given with --config: [data.labels], and below that "
        f"a line for each, such as {example} = 'CLASS', where '' leaves the {unit}s out; a new class needs a new base "
        "model",
    )


def _follow_groups(records: Sequence[Record]) -> list[Record]:
    """Gives undecided images the split of their group: "test" if any image of it is there, else "val", else "train"."""
    splits: dict[str, str] = {}
    for split in ("train", "val", "test"):
        splits |= {record.group: split for record in records if record.group and record.split == split}
    return [_in_split(record, record.split or splits.get(record.group, "")) for record in records]


def _in_split(record: Record, split: str) -> Record:
    """Does the same as `replace(record, split=split)`, but faster: that takes a second for some 100,000 records."""
    if record.split == split:
        return record
    of = record.group, record.frame, record.traits, record.study, record.others, record.shows
    return Record(record.path, record.labels, split, *of)


def _tested(candidates: Sequence[Record], share: float, taught: Callable[[Record], bool]) -> set[Record]:
    """The test part: of each class the patients whose names have the smallest digests; FEWEST_TESTED or none.

    The choice depends on no seed and no folder, and changes little when images come or go. So what once tried a model
    hardly ever teaches one.
    """
    names: defaultdict[str, set[str]] = defaultdict(set)
    for record in candidates:
        for label in record.labels:
            names[label].add(_patient(record))
    have_taught = {_patient(record) for record in candidates if taught(record)}
    draw = cache(partial(_drawn, 0))
    chosen = set[str]()
    for own in names.values():
        count = math.floor(share * len(own) + 0.5)
        free = sorted(own - have_taught, key=lambda name: draw(f"test\0{name}"))[:count]
        if len(free) >= FEWEST_TESTED:
            chosen.update(free)
    return {record for record in candidates if _patient(record) in chosen}


def _patient(record: Record) -> str:
    """The name of a patient, or of what counts as one. The first slices of all studies may have the same file name."""
    return record.group or record.study or record.path.name


def _choose(candidates: Sequence[Record], validation: float, seed: int, *, several: bool) -> set[Record]:
    """The validation images. Takes a group, or an image without one, if that brings classes nearer to their share.

    With several labels, rare classes count more: else the many images without a finding would decide alone.
    """
    if not candidates:
        return set()
    units = _units(candidates, seed)
    held = count_classes(candidates)
    target = {label: min(math.floor(validation * count + 0.5), count - 1) for label, count in held.items()}
    worth = {label: 1 / max(count, 1) if several else 1 for label, count in target.items()}
    taken: Counter[str] = Counter()
    chosen: set[Record] = set()
    for unit in units:
        labels = count_classes(unit)
        gain = sum(
            worth[key] * (abs(target[key] - taken[key]) - abs(target[key] - taken[key] - labels[key])) for key in labels
        )
        if gain > 0 and _leaves_one(held, taken, labels):
            taken.update(labels)
            chosen.update(unit)
    if not chosen:  # every share rounds to 0, or every group is larger than twice a share
        small = min((u for u in units if _leaves_one(held, Counter(), count_classes(u))), key=len, default=[])
        chosen.update(small)
    return chosen


def _units(candidates: Sequence[Record], seed: int) -> list[list[Record]]:
    """Groups, and single images without one, in an order drawn by `seed`, from group names and relative paths alone."""
    files = [os.path.split(record.path) for record in candidates]
    folders = {folder: os.path.normpath(Path(folder).absolute()) for folder in {folder for folder, _ in files}}
    common = os.path.commonpath(folders.values())
    units: defaultdict[str, list[Record]] = defaultdict(list)
    for record, (folder, name) in zip(candidates, files, strict=True):
        file = f"{folders[folder]}/{name}".removeprefix(common).lstrip("/")
        units[f"group\0{record.group}" if record.group else f"file\0{file}"].append(record)
    return [units[key] for key in sorted(units, key=lambda key: _drawn(seed, key))]


def _drawn(seed: int, key: str) -> bytes:
    """The value by which keys are sorted."""
    return hashlib.sha256(f"{seed}\0{key}".encode(errors="surrogateescape")).digest()  # names need not be UTF-8


def _leaves_one(held: Counter[str], taken: Counter[str], labels: Counter[str]) -> bool:
    return all(held[label] - taken[label] - count >= 1 for label, count in labels.items())
