"""The table of `datavector check --list`: a line for each picture, or for each case, with the remarks about it.

`datavector.data.index.manifest` reads this table. To correct labels or leave images out, edit it, and give it to the
agent in
place of the folder. Columns that the manifest does not know are for people, who filter by them.
"""

from __future__ import annotations

import csv
import io
import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Set
from pathlib import Path

from datavector.data.checks.patient_leakage import numbered_anew
from datavector.data.checks.result import Checked
from datavector.data.decode import pictures_in
from datavector.data.index.case_grouping import join_cases
from datavector.data.index.dicom_headers import no_pictures, pictures_of, read_headers
from datavector.data.index.image_folder import possible_images
from datavector.data.index.patient_ids import owners_of
from datavector.data.io.dicom import Identity
from datavector.data.io.formats import PICTURES, extension
from datavector.data.records import MANIFEST, TABLES, UNSURE, Picture, Record
from datavector.errors import UsageError
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.fs import atomic_write
from datavector.utils.names import short_id

TABLE_COLUMNS = (
    "file", "label", "patient", "split", "frame", "found", "image", "header_patient", "series", "slice",
)  # fmt: skip


def require_free(table: Path) -> None:
    """Raises UsageError if a table cannot be written: as a file of a spreadsheet program, or over somebody else's."""
    if table.suffix.lower() in TABLES and table.suffix.lower() not in (".csv", ".txt"):
        raise UsageError(
            f"--list writes a table as CSV, and {table.name} would be none",
            remedy=f"call it {table.with_suffix('.csv').name}: Excel opens that, too",
        )
    if table.is_file():
        with table.open("rb") as file:
            begin = file.readline(200).removeprefix(b"\xef\xbb\xbf")
        if begin.strip() and not begin.startswith(",".join(TABLE_COLUMNS[:3]).encode()):
            raise UsageError(
                f"--list writes a table, and {table} is there already, with something else",
                remedy="give the file another name; a list to read is named without --list",
            )


def write_table(path: Path, checked: Checked, source: Path, classes: Classes = UNNAMED_CLASSES) -> None:
    """Writes the table as CSV. Only its owner may read it, because it names files.

    If labels are of cases, a column `study` says which of a folder's pictures belong together.

    Args:
        classes: the base model's.
        source: the folder. If it has no labels, its images are listed without them, and DICOM files with a hash of
            their patient, or of their study if the header names no patient.
    """
    text = io.StringIO()
    writer = csv.DictWriter(
        text, (*TABLE_COLUMNS[:3], "study", *TABLE_COLUMNS[3:]) if classes.is_case_level else TABLE_COLUMNS
    )
    writer.writeheader()
    if classes.is_case_level:
        writer.writerows(_of_cases(checked, source, classes))
    else:
        writer.writerows(_labelled(checked) if checked.records else _unlabelled(source))
    with atomic_write(path, mode=0o600) as file:  # spreadsheets recognise UTF-8 by the mark that "utf-8-sig" writes
        file.write(text.getvalue().encode("utf-8-sig", errors="backslashreplace"))


def _of_cases(checked: Checked, source: Path, classes: Classes) -> Iterator[dict[str, object]]:
    """A line for each case, or for each of its pictures.

    Pictures are listed if a table has put them together, or if their folder has other cases, too, which nothing but the
    file names tells apart.
    """
    found = _found(checked)
    records = checked.records or _without_labels(source, classes)
    unsure = numbered_anew(records)
    headers = read_headers(record.path for record in records)
    in_folders = source.is_dir() and not (source / MANIFEST).is_file()
    cases = Counter(
        folder for record in records for folder in {at for path, _ in record.pictures for at in path.parents}
    )
    for record in records:
        pictures, files = record.pictures, {path for path, _ in record.pictures}
        place = record.path if len(files) == 1 else Path(os.path.commonpath(files))
        named = record.path in headers and headers[record.path].study == record.study
        if in_folders and (len(files) == 1 or named or cases[place] == 1):
            pictures = ((place, 0),)
        for path, frame in pictures:
            yield {
                "label": record.label,
                "patient": _patient(record, unsure),
                "study": record.study or record.path.absolute(),
                "split": record.split,
                "frame": frame or "",
                "found": "; ".join(dict.fromkeys(each for picture in record.pictures for each in found[picture])),
                **_about(record.path, headers),
                "file": path.absolute(),
                "slice": "",
            }


def _without_labels(source: Path, classes: Classes) -> list[Record]:
    """The cases of a folder that says nothing about them."""
    files = possible_images(source, classes)
    headers = read_headers(files)
    owners = owners_of(headers)
    studies = {path: header.study for path, header in headers.items() if header.study}
    if len({*studies.values()}) == 1:  # a placeholder: folders tell studies apart
        studies.clear()
    return join_cases(
        [
            Record(
                path,
                (),
                group=owners[path].name if path in owners else "",
                frame=frame,
                study=studies.get(path, str(path.parent.absolute())),
            )
            for path, pictures in pictures_of(files, headers, classes).items()
            for _, frame in pictures
        ],
        classes.pictures,
        lambda _: None,
    )


def _patient(record: Record, unsure: Set[str]) -> str:
    """A record's patient. Guests must say first whether one with a question mark is one person."""
    return f"{record.group}{UNSURE}" if record.group in unsure else record.group


def _found(checked: Checked) -> Mapping[Picture, list[str]]:
    """What remarks say of each picture. Those of a case are with its first one."""
    found: defaultdict[Picture, list[str]] = defaultdict(list)
    for remark in checked.remarks:
        for number, example in enumerate(remark.examples, start=1):
            what = f"{remark.kind} {number}" if len(example) > 1 else f"{remark.kind}: {remark.text}"
            for record in example:
                found[record.path, record.frame].append(what)
    return found


def _labelled(checked: Checked) -> Iterator[dict[str, object]]:
    found = _found(checked)
    headers = read_headers(record.path for record in checked.records)
    unreadable = {failure.path for failure in checked.opened.corrupt} if checked.opened else set()
    unsure = numbered_anew(checked.records)
    for record in checked.records:
        several = not record.frame and record.path in unreadable
        for frame in _frames(record.path, headers) if several else [record.frame]:
            yield {
                "label": record.label,
                "patient": _patient(record, unsure),
                "split": record.split,
                "frame": frame or "",
                "found": "; ".join(found[record.path, record.frame]),
                **_about(record.path, headers),
            }


def _unlabelled(source: Path) -> Iterator[dict[str, object]]:
    files = possible_images(source)
    headers = read_headers(files)
    owners, left_out = owners_of(headers), no_pictures(headers)
    one_study = len({header.study for header in headers.values()}) == 1  # and so one patient
    for path in files:
        if path not in left_out and (path in headers or extension(path.name) in PICTURES):
            patient = owners[path].name if path in owners else ""
            if one_study and path in headers:
                patient = headers[path].patient
            for frame in _frames(path, headers):
                yield {"patient": patient, "frame": frame or "", **_about(path, headers)}


def _about(path: Path, headers: Mapping[Path, Identity]) -> dict[str, object]:
    """A file's name, its id in messages, and what its header says."""
    about: dict[str, object] = {"file": path.absolute(), "image": short_id(path)}
    if header := headers.get(path):
        formula = " " if header.description.startswith(("=", "+", "-", "@")) else ""  # Excel would compute "=..."
        about |= {"header_patient": header.patient, "series": formula + header.description, "slice": header.number}
    return about


def _frames(path: Path, headers: Mapping[Path, Identity]) -> list[int]:
    """The numbers of a file's pictures, from 1; only a 0 if it has a single one."""
    count = headers[path].frames if path in headers else pictures_in(path)
    return list(range(1, count + 1)) if count > 1 else [0]
