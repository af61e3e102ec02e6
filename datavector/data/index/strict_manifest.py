"""The table of a guest: each line says all about its files, and nothing is concluded from other lines.

    file,label,patient
    a/1.png,melanoma,7

A guarantee is for one patient among others. So no patient may change how the others are read: neither who is a patient,
nor what a label means. Other tables may leave such questions open (`datavector.data.index.manifest`), as all lines
together
answer them.
"""

from __future__ import annotations

import csv
import io
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from datavector.data.index.case_grouping import join_cases, require_series
from datavector.data.index.dicom_headers import pictures_of, read_headers
from datavector.data.index.group_columns import separate_studies
from datavector.data.index.image_folder import possible_images
from datavector.data.index.spreadsheet import refuse_large
from datavector.data.records import REST, SERIES, SPLITS, UNSURE, Record, Table
from datavector.errors import DataError, UnreadableData
from datavector.labels import LABEL_SEPARATOR
from datavector.utils.console import format_count, format_list
from datavector.utils.names import NO_VALUE

NEEDED, OTHERS = ("file", "label", "patient"), ("split", "frame", "study")
LINES = 5  # that a message names

Line = Mapping[Any, Any]
"""The text in a line by the table's own names."""


def read_alone(path: Path, table: Table, tell: Callable[[str], None]) -> list[Record]:
    """The images, or cases, of a table whose lines do not depend on each other; sorted.

    Args:
        table: its classes must be known. `uncertain`, `blank` and `known` do not count: a line names what is known.
        tell: takes sentences about what was left out.
    Raises:
        UnreadableData, DataError: the table, or a line of it, leaves something open. The message names lines by number.
    """
    names, rows = _lines(path, table)
    found, faults, left_out = list[Record](), dict[str, list[str]](), 0
    for number, row in enumerate(rows, 2):
        if any(row[column].strip() not in wanted.split(LABEL_SEPARATOR) for column, wanted in _chosen(table).items()):
            left_out += 1
            continue
        given = {ours: row.get(theirs, "").strip() for ours, theirs in names.items()}
        given = {ours: "" if value.lower() in NO_VALUE else value for ours, value in given.items()}
        try:
            records = _records(given, (table.root or path.parent) / given["file"], table)
        except ValueError as error:
            faults.setdefault(str(error), []).append(str(number))
            continue
        found += records
        left_out += not records
    for fault, lines in faults.items():
        raise DataError(
            f"{path}, line {format_list(lines, LINES)}: {fault}", remedy="correct the table; lines count from 1"
        )
    if not found:
        raise DataError(
            f"{path} has no line that counts", remedy="give a table with images, some of them not for tests"
        )
    if left_out:
        tell(f"{format_count(left_out, 'line')} left out.")
    if table.classes.is_case_level:
        patients = defaultdict[str, list[Record]](list)
        for record in found:
            patients[record.group].append(record)
        series, most = table.only.get(SERIES, ""), table.classes.pictures
        separated = [separate_studies(images, lambda _: None) for images in patients.values()]
        found = [case for images in separated for case in join_cases(images, most, lambda _: None, series=series)]
        require_series(found, series)
    return sorted(found)


def _lines(path: Path, table: Table) -> tuple[Mapping[str, str], Sequence[Line]]:
    """The table's names of our columns, and its lines. Only the first line says how columns are separated."""
    write = "let `datavector check IMAGES --list images.csv` write the table, and look at its columns"
    if path.suffix.lower() != ".csv" or not path.is_file():
        raise DataError(f"visits.guarantee needs a table as CSV, and {path} is none", remedy=write)
    refuse_large(path)
    try:
        text = path.read_bytes().decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise UnreadableData(f"{path} is not in UTF-8", remedy="save it as CSV UTF-8") from error
    begin = text.partition("\n")[0]
    try:
        table_of = csv.DictReader(io.StringIO(text, newline=""), delimiter=max(",;\t", key=begin.count), restval="")
        header, rows = table_of.fieldnames or (), [*table_of]
    except csv.Error as error:
        raise UnreadableData(f"{path} is no table ({error})", remedy=write) from error
    names = {name: table.columns.get(name, name) for name in (*NEEDED, *OTHERS)}
    wanted = [*(names[name] for name in NEEDED), *table.columns.values(), *_chosen(table)]
    if missing := [name for name in dict.fromkeys(wanted) if header.count(name) != 1]:
        raise DataError(
            f"{path} needs one column {format_list(missing)}", remedy=f"{write}; data.columns has other names"
        )
    return names, rows


def _chosen(table: Table) -> Mapping[str, str]:
    """The columns of `Table.only`. Where labels are of cases, headers have the series."""
    return {
        column: wanted
        for column, wanted in table.only.items()
        if not (table.classes.is_case_level and column == SERIES)
    }


def _records(given: Mapping[str, str], place: Path, table: Table) -> list[Record]:
    """The records of a line; none if it is for tests, or its label leaves it out.

    Raises:
        ValueError: the line leaves something open.
    """
    if not given["file"] or not os.path.exists(place):  # noqa: PTH110  False also for what cannot be a name
        raise ValueError("there is no such file")
    if not given["patient"]:
        raise ValueError("nobody says whose image it is")
    if given["patient"].endswith(UNSURE):
        raise ValueError("its patient ends with a question mark: give different people different names, and remove it")
    if given["split"].lower() not in ("", *SPLITS) or not (given["frame"] or "0").isdecimal():
        raise ValueError("its split is none of train, val and test, or its frame is no number")
    labels = _labels(given["label"], table)
    if not labels or SPLITS.get(given["split"].lower()) == "test":
        return []
    files = [place]
    if place.is_dir():
        if not table.classes.is_case_level:
            raise ValueError("it names a folder")
        inside = possible_images(place, table.classes)
        files = [*pictures_of(inside, read_headers(inside), table.classes)]
    study = (given["study"] or str(place)) if table.classes.is_case_level else ""
    return [Record(file, labels, "train", given["patient"], int(given["frame"] or 0), study=study) for file in files]


def _labels(text: str, table: Table) -> tuple[str, ...]:
    """The classes that a label means: one, or of findings those that it says are there, or are not."""
    classes, meant = table.classes, table.labels
    parts = text.split(LABEL_SEPARATOR) if classes.is_multilabel else [text]
    named = [meant.get(part, part if part in classes else meant.get(REST, part)) for part in map(str.strip, parts)]
    labels = tuple(dict.fromkeys(label for label in named if label))
    if any(label not in classes for label in labels):
        raise ValueError("its label is no class of the model")
    if classes.is_multilabel and max(Counter(classes.index(label) // 2 for label in labels).values(), default=0) > 1:
        raise ValueError("it has a finding, and does not have it")
    return labels
