"""What `datavector patient show` needs of an index: the spellings of its IDs, and the images that it leaves out.

The index alone decides which images are used. This module reads the same source again, only to explain the others.

Tests: tests/agent/participant/test_patient_show.py, tests/agent/patient/test_images_now.py.
"""

import re
from collections.abc import Iterable, Set
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.consent_report import unit_of_column
from datavector.data.index.dicom_headers import find_non_diagnostic_files, read_headers
from datavector.data.index.image_folder import read_folder
from datavector.data.index.loader import is_image_folder, manifest_path
from datavector.data.index.locate_files import narrow_to_studies, resolve_ids, resolve_paths, target_files
from datavector.data.index.manifest import ManifestSheet, find_manifest_sheet, patient_ids_of_rows
from datavector.data.index.patient_ids import assign_patients
from datavector.data.index.refusing_patients import spelling_keys as spelling_keys
from datavector.data.index.row_rules import column_rules
from datavector.data.index.spreadsheet import cell_text
from datavector.data.index.study_dates import narrow_to_dates
from datavector.data.patient_identity import hash_identifier
from datavector.data.records import ImageRecord, ManifestOptions
from datavector.utils.names import without_zero_decimals

HASHED_ID = re.compile(r"[0-9a-f]{16}")  # as the index has an ID from a DICOM header
NO_FILE = Path()
COPY = "it is a copy of an image of a patient who objects"


class LeftOut(NamedTuple):
    """A patient's file that the index lacks, or a row that names no existing file, whose path is NO_FILE."""

    record: ImageRecord
    reason: str


def indexed_forms(patient: str) -> set[str]:
    """Return what the index makes of a typed ID, if it is in a manifest, a folder's name or a DICOM header."""
    return {patient, normalize("NFKC", without_zero_decimals(patient)), hash_identifier(patient)}


def find_spelling_keys(records: Iterable[ImageRecord]) -> dict[str, set[str]]:
    """Return the spelling keys of each patient. Those of a hashed ID come from one of the patient's headers."""
    files = {record.group: record.path for record in records}
    keys = {patient: spelling_keys(patient) for patient in files}
    for header in read_headers(files[patient] for patient in files if HASHED_ID.fullmatch(patient)).values():
        keys.get(header.patient, set()).add(header.normalized_patient)
    return keys


def find_other_unit(source: Path, options: ManifestOptions, records: Iterable[ImageRecord]) -> str:
    """Return what the records' IDs stand for, such as "lesions", if that is less than a patient; otherwise ""."""
    files = {record.group: record.path for record in records if HASHED_ID.fullmatch(record.group)}
    if any(header.study in files for header in read_headers(files.values()).values()):
        return "examinations"
    if is_image_folder(source):
        return ""
    unit = unit_of_column(find_manifest_sheet(manifest_path(source), options, _ignore).columns["group"], options)
    return "" if unit == "patient" else f"{unit}s"


def list_left_out(source: Path, options: ManifestOptions, used: Set[Path], copies: Set[Path]) -> list[LeftOut]:
    """List what a source names beside the `used` files. Where no row is the reason, name each that may apply."""
    causes = {
        "data.labels leaves out its label": "" in options.labels.values(),
        "none of its findings is known": options.classes.is_multilabel,
        "it is not among the images that are chosen for its case": options.classes.is_case_level,
    }
    default = ", or ".join(cause for cause, applies in causes.items() if applies) or "no row gives it a usable label"
    if not is_image_folder(source):
        left_out = _list_from_manifest(manifest_path(source), options, used, default)
        return [LeftOut(record, COPY if record.path in copies else reason) for record, reason in left_out]
    records = read_folder(source, options.classes)
    headers = read_headers(record.path for record in records)
    reasons = {path: f"it is not diagnostic ({kind})" for path, kind in find_non_diagnostic_files(headers).items()}
    records = assign_patients(records, headers, in_folders=True)
    return [LeftOut(record, reasons.get(record.path, default)) for record in records if record.path not in used]


def _list_from_manifest(path: Path, options: ManifestOptions, used: Set[Path], default: str) -> list[LeftOut]:
    sheet = find_manifest_sheet(path, options, _ignore)
    judged = sheet.rows
    rules = column_rules(options, sheet.header)
    passing = dict((*judged.accepted, *judged.patient_rows))
    failures = dict[int, str]()
    for number, row in judged.all:
        if number not in passing:
            rule = judged.broken_rules.get(number) or next(rule for rule in rules if not rule.passes(row))
            failures[number] = f"row {number} fails {rule}, with {row[rule.column]!r}"
    listed = _list_rows(sheet, options.root or path.parent, options)
    # A failing row is the reason for its files, and an objection for all files of its patient.
    reasons = dict[Path | str, str]()
    for number, record in listed:
        if number in failures:
            keys = spelling_keys(record.group) if number in judged.objections else ()
            reasons |= dict.fromkeys((record.path, *keys), failures[number])
    left_out = list[LeftOut]()
    for number, record in listed:
        if record.path == NO_FILE:
            left_out.append(LeftOut(record, failures.get(number, f"row {number} names no image that exists")))
        elif record.path not in used:
            objections = (reasons[key] for key in sorted(spelling_keys(record.group)) if key in reasons)
            left_out.append(LeftOut(record, next(objections, reasons.get(record.path, default))))
    return [*dict.fromkeys(left_out)]


def _list_rows(sheet: ManifestSheet, root: Path, options: ManifestOptions) -> list[tuple[int, ImageRecord]]:
    """Find each row's files and their patients, as `read_sheet` does for the accepted rows.

    A listed patient's file whose date no row has gets the row number 0.
    """
    columns = sheet.columns
    consents = dict(sheet.rows.patient_rows)
    rows = {number: row for number, row in sheet.rows.all if number not in consents}
    names = [row[columns["file"] or columns["study"]] for row in rows.values()]
    cells = {name: [cell_text(row, columns[name]) for row in rows.values()] for name in ("case", "date")}
    if columns["file"]:
        resolved = resolve_paths(names, (), root, _ignore, is_relocated=bool(options.root), classes=options.classes)
        targets = of_any_date = narrow_to_studies(resolved.targets, cells["case"], resolved.folder_headers)
    else:
        of_any_date = [*resolve_ids(names, (), root, _ignore, options.classes).targets]
        targets = narrow_to_dates(names, of_any_date, cells["date"], read_headers(target_files(of_any_date)), _ignore)
    named_files = target_files(targets)
    numbers = list[int]()
    records = list[ImageRecord]()
    patients = patient_ids_of_rows([*rows.values()], names, targets, columns)
    for number, patient, target, undated in zip(rows, patients, targets, of_any_date, strict=True):
        files = target_files([target]) or {NO_FILE}
        for file in sorted(files | (target_files([undated]) - named_files)):
            numbers.append(number if file in files else 0)
            records.append(ImageRecord(file, (), group=normalize("NFKC", patient)))
    if not all(record.group for record in records):
        records = assign_patients(records, read_headers(target_files(of_any_date)), in_folders=False)
    return [*zip(numbers, records, strict=True)]


def _ignore(_note: str) -> None:
    """The index has given these notes already."""
