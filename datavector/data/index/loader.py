"""Reads the list of a hospital's images from a folder or a table, with the images' classes and patients."""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from unicodedata import normalize

from datavector.data.index.case_grouping import join_cases, require_series
from datavector.data.index.dicom_headers import companions, no_pictures, read_headers, tell_kinds, tell_repeated
from datavector.data.index.group_columns import separate_studies
from datavector.data.index.image_folder import read_folder
from datavector.data.index.manifest import read_rows
from datavector.data.index.multilabel import Tell, label_folders
from datavector.data.index.patient_ids import tell_apart
from datavector.data.io.dicom import Identity
from datavector.data.records import MANIFEST, REST, SERIES, TABLES, Record, Table
from datavector.errors import DataError, UnreadableData
from datavector.labels import Classes
from datavector.utils.console import format_list
from datavector.utils.names import alike

log = logging.getLogger(__name__)

USUAL = Table()  # known names of columns, and the labels as they stand
BLANKS = r"\s"  # in labels, other characters may have a meaning


def read_records(source: Path, table: Table = USUAL, tell: Tell = log.info) -> list[Record]:
    """The images of a folder (`datavector.data.index.image_folder`) or of a table (`datavector.data.index.manifest`),
    sorted.

    If labels are of cases, there is one record for each case (`datavector.data.index.case_grouping`).

    If a folder has a `manifest.csv`, that table is read instead. A label that differs from a class only in case or
    spaces becomes that class; if no classes are known, such labels become the most frequent one of them. DICOM files
    are grouped by the patient in their header (`datavector.data.index.patient_ids`), unless a table says whose they
    are.

    Args:
        tell: takes sentences about what was left out, and which findings are unknown or ignored.
    Raises:
        UnreadableData: `source` is absent, not readable, or neither such a folder nor such a table.
        DataError: `source` has no image.
    """
    in_folders, columns = source.is_dir() and not (source / MANIFEST).is_file(), set[str]()
    if in_folders:
        records = read_folder(source, table.classes, tell)
    elif source.is_dir() or (source.suffix.lower() in TABLES and source.is_file()):
        rows = read_rows(source / MANIFEST if source.is_dir() else source, table, tell)
        records, columns = [record for record, _ in rows], {alike(name) for _, row in rows[:1] for name in row}
    else:
        give = "give a folder with one folder per class, or a table with the columns file and label"
        if not source.exists():
            raise UnreadableData(f"{source} does not exist", remedy=f"see whether its drive is mounted, or {give}")
        raise UnreadableData(f"{source} is neither a folder nor a table (.csv, .xlsx)", remedy=give)
    if not table.classes.is_multilabel:
        records = _relabelled(records, table)
    elif in_folders:
        records = label_folders(source, records, table)
    records = _with_patients(source, list(map(_named, records)), tell, table.classes, in_folders=in_folders)
    if not records and table.classes.is_multilabel:
        raise DataError(
            f"nothing is known of any image of {source}", remedy="name findings that are there, or that are not"
        )
    if not records:
        raise DataError(f"data.labels leaves out every image of {source}", remedy="map one label or more to a class")
    if table.classes.is_case_level:
        series = [value for name, value in table.only.items() if alike(name) == alike(SERIES) not in columns]
        if not in_folders:
            records = separate_studies(records, tell)
        records = join_cases(records, table.classes.pictures, tell, series="".join(series[:1]))
        require_series(records, "".join(series[:1]))
    return sorted(records)


def _relabelled(records: Sequence[Record], table: Table) -> list[Record]:
    """Records with the labels that `table` and the classes give them, without those that `table` leaves out."""
    counts = Counter(record.label for record in records)
    mapped = _by_spelling(table.labels)
    meant = {label: table.labels.get(_spelled(label, mapped), label) for label in counts}
    named = {_spelled(each, mapped) for each in counts}
    if idle := {label for label, name in table.labels.items() if not name and label != REST} - named:
        log.warning("data.labels leaves out %s, and no image has that label", format_list(sorted(map(repr, idle))))
    # The most frequent spelling of a label comes last, and so replaces the others.
    common = {alike(meant[label], BLANKS): meant[label] for label, _ in reversed(counts.most_common())}
    known = _by_spelling(table.classes or common.values())
    names = {label: _spelled(name, known) for label, name in meant.items()}
    if REST in table.labels and table.classes:
        for label, name in names.items():
            if name not in table.classes and _spelled(label, mapped) not in table.labels:
                names[label] = table.labels[REST]
    return [
        record if record.label == names[record.label] else replace(record, labels=(names[record.label],))
        for record in records
        if names[record.label]
    ]


def _by_spelling(names: Iterable[str]) -> Mapping[str, Sequence[str]]:
    """Names by what is left of them without case and spaces."""
    found: defaultdict[str, list[str]] = defaultdict(list)
    for name in names:
        found[alike(name, BLANKS)].append(name)
    return found


def _spelled(label: str, names: Mapping[str, Sequence[str]]) -> str:
    """The one of `names` that equals a label but for case and spaces; the label itself if there is none, or several."""
    same = names.get(alike(label, BLANKS), ())
    return same[0] if len(same) == 1 else label


def _named(record: Record) -> Record:
    """A record whose patient's name has one form, however its accents and digits were typed."""
    return record if record.group.isascii() else replace(record, group=normalize("NFKC", record.group))


def _in_study(record: Record, headers: Mapping[Path, Identity], placeholder: str) -> Record:
    """A record with the study of its header, which may lie in several folders.

    Instead of a placeholder it has the study of its folder, if it lies in a patient's.
    """
    study = headers[record.path].study if record.path in headers else ""
    if study and study == placeholder:
        return record if record.group else replace(record, study="")
    return replace(record, study=study) if study else record


def _placeholder(records: Sequence[Record], headers: Mapping[Path, Identity]) -> str:
    """The study that all DICOM files name although their labels differ; "" if there is none. Anonymisers write such."""
    own = [record for record in records if record.path in headers]
    studies = {headers[record.path].study for record in own}
    return studies.pop() if len(studies) == 1 and len({(record.labels, record.split) for record in own}) > 1 else ""


def _with_patients(
    source: Path, records: list[Record], tell: Tell, classes: Classes, *, in_folders: bool
) -> list[Record]:
    """Gives DICOM files the patient of their header where that tells more, and leaves out those without a picture.

    The lines of a table stand as they are.

    Args:
        in_folders: True if the records are from folders, whose names are their groups.
        classes: if labels are of cases, the records of folders get the study of their header, too.
    """
    if not in_folders and all(record.group for record in records):
        return records
    headers = read_headers(record.path for record in records)
    if in_folders and (left_out := no_pictures(headers)):
        kinds = tell_kinds(left_out.values())
        records = [record for record in records if record.path not in left_out]
        if not records:
            raise DataError(
                f"{source} holds no picture to learn from, but {kinds}",
                remedy="export the images of these studies, too; to learn from such files, list them in a table",
            )
        tell(f"DICOM files that show nothing to learn from are passed over: {kinds}.")
    for note in () if classes.is_case_level else tell_repeated(headers):
        tell(note)
    placeholder = _placeholder(records, headers) if classes.is_case_level else ""
    if in_folders and classes.is_case_level:
        accompany = companions([record.path for record in records], headers, classes, tell)
        records = [record for record in records if record.path not in accompany]
        records = [_in_study(record, headers, placeholder) for record in records]
    records = tell_apart(records, headers, in_folders=in_folders)
    stands = {record.path for record in records if record.path in headers and record.study in ("", placeholder)}
    if not (placeholder and (in_folders or stands)):
        return records
    tell("All DICOM files name one study, which is a placeholder: folders, patients or series stand for studies.")
    return [
        replace(record, study=headers[record.path].series) if record.path in stands and not record.group else record
        for record in records
    ]
