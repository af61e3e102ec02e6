"""Turn the rows of a parsed manifest into rows of the index: find their images and patients, then read their labels.

Tests: tests/datavector/data/index/test_manifest.py, tests/datavector/data/index/test_rows.py.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import replace
from itertools import groupby
from pathlib import Path

from datavector.data.index.body_sides import RowSides, check_sides
from datavector.data.index.dicom_headers import read_headers
from datavector.data.index.locate_files import (
    NO_TARGET,
    RowTarget,
    narrow_to_studies,
    resolve_ids,
    resolve_paths,
    target_files,
)
from datavector.data.index.manifest import SINGLE_LABEL_REMEDY, ManifestSheet, reject_error_cells
from datavector.data.index.multilabel import NO_FINDING_ALIASES, AddNote, LabelCollector
from datavector.data.index.patient_ids import find_patient_ids, identify_patients
from datavector.data.index.refusals import apply_refusals, find_implausible_objection, report_refusals, trace_objectors
from datavector.data.index.row_rules import TableRow, column_rules, reject_unread_consent
from datavector.data.index.rows import NO_FILE, IndexRow, Reason, in_use
from datavector.data.index.spreadsheet import cell_text
from datavector.data.index.study_dates import Headers, narrow_refusal_to_date, narrow_to_dates, plausible_date_orders
from datavector.data.index.study_lookup import SCIENTIFIC_NOTATION
from datavector.data.index.subgroups import describe_unread_cells, make_subgroup_reader
from datavector.data.input_errors import (
    CONFLICTING_IMAGE_ROWS,
    CONFLICTING_STUDY_ROWS,
    EMPTY_FILE_CELL,
    FRAME_WITHOUT_FILE,
    HIDDEN_ROW,
    INVALID_FRAME,
    INVALID_SPLIT,
    NOT_EXPORTED,
    NOT_ONE_HOT,
    ROUNDED_ID,
    Problem,
    WarningNote,
    raise_row_problems,
)
from datavector.data.io.dicom import DicomInfo
from datavector.data.patient_identity import hash_identifier
from datavector.data.records import SPLIT_ALIASES, ImageRecord
from datavector.errors import UnreadableData
from datavector.utils.console import format_count
from datavector.utils.names import normalize_name

FRAME_NUMBER = re.compile(r"0*[1-9][0-9]{0,8}")
LONG_NUMBER = re.compile(r"\d{16,}")  # spreadsheets keep 15 digits of such a number, and zero the rest
MAX_NOT_EXPORTED_FRACTION = 0.2  # if more of the listed patients have no files, a drive may be unmounted
MIN_NAMED_PATIENT_FOLDERS = 10  # fewer folders without a number may be `patient_photos` and `patient_scans`
PATIENT_FOLDER = re.compile(r"(?<![^/\\])patient(?!s[\W\d_]) ?[\w-]+(?=[/\\])", re.IGNORECASE)  # as in CheXpert's paths


def list_rows(sheet: ManifestSheet, add_note: AddNote) -> list[IndexRow]:
    """Return the index's rows, in the table's order. All invalid rows are reported in one error.

    Single labels stay as the manifest spells them; findings are already mapped to classes.
    """
    # 1. Find each row's images.
    headers = _locate_images(sheet, add_note)
    other_days = _narrow_to_dates(sheet, headers, add_note)
    ids = _listed_ids(sheet)
    rows = [*_create_rows(sheet, ids, headers)]
    for path, number in other_days.items():
        rows.append(IndexRow(ImageRecord(path, (), group=ids[number]), number, reason=Reason.NOT_NAMED))

    # 2. Find their patients, and apply the refusals.
    identify_patients(rows, in_folders=False, joins=sheet.options.joins_ids)
    trace_objectors(sheet, rows)
    accepted = in_use(rows)
    apply_refusals(sheet, rows)

    # 3. Check and label the others. An objector's rows need not be valid: the files may be deleted already.
    problems = _find_problems(sheet, ids, {row.number for row in rows if row.reason is not Reason.OBJECTION})
    implausible = find_implausible_objection(sheet, rows, accepted)
    # Only the images show whether an export has given its IDs to other patients.
    has_most_images = len(accepted) > sum(row.target.problem not in (None, NOT_EXPORTED) for row in sheet.accepted)
    if sheet.options.on_rows and has_most_images and not (implausible or ROUNDED_ID in problems):
        sheet.options.on_rows(rows)
    if not sheet.options.allows_unread_consent:
        reject_unread_consent(sheet.location, sheet.header, column_rules(sheet.options, sheet.header))
    _read_labels(sheet, in_use(rows), problems, add_note)
    if implausible:
        raise implausible
    report_refusals(sheet, rows, accepted, add_note)
    _add_notes(sheet, in_use(rows), headers, add_note)
    return rows


def _locate_images(sheet: ManifestSheet, add_note: AddNote) -> Headers:
    """Give each row its target, and return the headers that tell the studies of such targets apart."""
    others = [row for row in sheet.table.values() if not row.is_accepted]
    rows = [*sheet.accepted, *others]
    resolve = resolve_paths if sheet.columns["file"] else resolve_ids
    names = [row.name for row in sheet.accepted], [row.name for row in others]
    try:
        targets, headers = resolve(*names, sheet.root, sheet.options, add_note)
    except OSError as error:
        raise UnreadableData(
            f"a folder of the manifest's images cannot be listed ({error.strerror})",
            remedy="give the user that runs DataVector permission to read it",
        ) from error
    if sheet.columns["file"] and sheet.options.classes.is_case_level:
        studies = [sheet.cell(row, "case") for row in rows]
        needed = (target for row, study, target in zip(rows, studies, targets, strict=True) if row.is_accepted or study)
        headers = read_headers(target_files(needed))
        targets = narrow_to_studies(targets, studies, headers)
    for row, target in zip(rows, targets, strict=True):
        frame = sheet.cell(row, "frame")
        is_one_frame = FRAME_NUMBER.fullmatch(frame) and not target.is_group
        row.target = target.at_frame(int(frame)) if is_one_frame else target
    return headers


def _narrow_to_dates(sheet: ManifestSheet, headers: Headers, add_note: AddNote) -> dict[Path, int]:
    """Narrow each row's target to its day. Return the files of the days that no row names, with a patient's row."""
    if sheet.columns["file"] and not (sheet.columns["date"] and headers):
        return {}
    reject_error_cells(sheet.location, sheet.error_cells, {sheet.columns["date"]})
    numbers = defaultdict[Path, dict[str, int]](dict)  # by patient, since a folder may hold the studies of several
    for number, row in sheet.table.items():
        for path, _ in () if row.target.problem else row.target.image_refs:
            numbers[path][row.patient] = number
    names = [row.name for row in sheet.accepted]
    dates = [sheet.cell(row, "date") for row in sheet.accepted]
    undated = [row.target for row in sheet.accepted]
    dated = narrow_to_dates(names, undated, dates, headers, add_note)
    _note_not_exported(names, dated, add_note)
    for row, target in zip(sheet.accepted, dated, strict=True):
        row.target = target
    orders = [] if sheet.columns["file"] else plausible_date_orders(names, undated, dates, headers)
    for row in sheet.table.values():
        if not row.is_accepted:
            row.target = narrow_refusal_to_date(row.name, row.target, sheet.cell(row, "date"), orders, headers)
    named_files = target_files(row.target for row in sheet.table.values())
    return {path: min(rows.values()) for path, rows in numbers.items() if path not in named_files and len(rows) == 1}


def _note_not_exported(names: Sequence[str], targets: Sequence[RowTarget], add_note: AddNote) -> None:
    """Count the rows of patients and studies that have no files, as when they were not exported from the PACS."""
    exported = [name for name, target in zip(names, targets, strict=True) if target.problem is not NOT_EXPORTED]
    if count := len(names) - len(exported):
        add_note(f"{format_count(count, 'row')} left out, whose patient or study is not among the files.")
    distinct_names = set(names)
    missing_names = distinct_names.difference(exported)
    if len(missing_names) > MAX_NOT_EXPORTED_FRACTION * len(distinct_names):
        text = (
            f"{len(missing_names):,} of {len(distinct_names):,} patients or studies in the manifest have no files: "
            "check that all drives are mounted, and the export is complete."
        )
        add_note(WarningNote(text))


def _listed_ids(sheet: ManifestSheet) -> dict[int, str]:
    """Return each row's ID: its patient, else its lesion, else from its path, else the name of its folder or study.

    Neither path nor name is used if the DICOM headers identify the patients of all such rows.
    """
    table = sheet.table
    ids = {number: row.patient or sheet.cell(row, "lesion") for number, row in table.items()}
    folders = _patient_folders([row.name for row in table.values()])
    fallbacks = {
        number: folder or row.name
        for (number, row), folder in zip(table.items(), folders, strict=True)
        if not ids[number] and (folder or row.target.is_group)
    }
    files = target_files(table[number].target for number in fallbacks if table[number].is_accepted)
    return ids | fallbacks if files - find_patient_ids(read_headers(files)).keys() else ids


def _patient_folders(names: Sequence[str]) -> list[str]:
    """Return the folder in each path that names a patient, or ""."""
    matches = [PATIENT_FOLDER.findall(name) or [""] for name in names]
    outermost, innermost = ([folders[position] for folders in matches] for position in (0, -1))
    patients = max(outermost, innermost, key=lambda folders: len(set(folders)))
    distinct = set(patients) - {""}
    minimum = 2 if all(patient[-1].isdigit() for patient in distinct) else MIN_NAMED_PATIENT_FOLDERS
    return patients if len(distinct) >= minimum else [""] * len(names)


def _create_rows(sheet: ManifestSheet, ids: Mapping[int, str], headers: Headers) -> Iterator[IndexRow]:
    """Yield an index row for each image of each row, with the label cell as it is written."""
    read_subgroups = make_subgroup_reader(sheet.location, sheet.header, sheet.options.subgroup_columns)
    for number, row in sheet.table.items():
        # Only an objection takes a guess for its images. Otherwise strangers would seem to be one patient.
        target = NO_TARGET if row.target.problem and not row.objects else row.target
        reason = None if target.image_refs else Reason.NO_IMAGE
        if row.broken_rule:
            reason = Reason.NO_ANSWER if row.is_refusal else Reason.NOT_SELECTED
        labels = (label,) if (label := sheet.cell(row, "label")) else ()
        split = SPLIT_ALIASES.get(sheet.cell(row, "split").lower(), "")
        lost_file = sheet.root / row.name if row.name and not target.image_refs else NO_FILE
        for path, frame in target.image_refs or [(NO_FILE, 0)]:
            study = ""
            if sheet.options.classes.is_case_level and target.image_refs:
                fallback = row.name if target.is_group else sheet.cell(row, "lesion")
                study = _study(sheet.cell(row, "case"), headers.get(path)) or fallback
            record = ImageRecord(path, labels, split, ids[number], frame, read_subgroups(row.cells), study)
            yield IndexRow(record, number, row.answers, lost_file, reason, row.failure)


def _study(cell: str, header: DicomInfo | None) -> str:
    """Return the study from the row's cell, else from the header. A cell that has the header's UID gives its hash."""
    return header.study if header and (not cell or header.study == hash_identifier(cell)) else cell


def _find_problems(sheet: ManifestSheet, ids: Mapping[int, str], numbers: Set[int]) -> defaultdict[Problem, list[int]]:
    """Find the invalid ones among those rows with these `numbers` that are accepted, or pass a patient's yes on."""
    rows = [row for row in sheet.accepted if row.target.problem is not NOT_EXPORTED]
    names = [] if sheet.columns["file"] else [row.name for row in rows]
    rounded_ids = _find_rounded_ids([*(ids[row.number] for row in rows), *names])
    rounded_ids |= _find_rounded_ids(sheet.cell(row, "case") for row in rows)

    def find_problem(row: TableRow) -> Problem | None:
        split, frame = sheet.cell(row, "split"), sheet.cell(row, "frame")
        if row.number in sheet.hidden_rows:
            return HIDDEN_ROW
        if row.is_patient_row:
            return EMPTY_FILE_CELL if any(cell_text(row.cells, name) for name in sheet.label_format.columns) else None
        if rounded_ids & {ids[row.number], row.name, sheet.cell(row, "case")}:
            return ROUNDED_ID
        if row.target.problem or (split and split.lower() not in SPLIT_ALIASES):
            return row.target.problem or INVALID_SPLIT
        if frame and row.target.is_group:
            return FRAME_WITHOUT_FILE
        return INVALID_FRAME if frame and not FRAME_NUMBER.fullmatch(frame) else None

    problems = defaultdict[Problem, list[int]](list)
    for row in [*(row for row in sheet.table.values() if row.is_patient_row and not row.is_refusal), *rows]:
        if row.number in numbers and (problem := find_problem(row)):
            problems[problem].append(row.number)
    return problems


def _find_rounded_ids(identifiers: Iterable[str]) -> set[str]:
    """Find IDs that a spreadsheet has rounded: `1,23E+05`, or 15 digits followed by zeros in all long IDs."""
    counts = Counter(identifiers)
    long_counts = {number: count for number, count in counts.items() if LONG_NUMBER.fullmatch(number)}
    are_mostly_long = 2 * sum(long_counts.values()) > counts.total() > 1  # a few hashes may consist of digits only
    are_rounded = are_mostly_long and not any(number[15:].strip("0") for number in long_counts)
    return {number for number in counts if SCIENTIFIC_NOTATION.fullmatch(number)} | (
        long_counts.keys() if are_rounded else set()
    )


def _read_labels(
    sheet: ManifestSheet, rows: Sequence[IndexRow], problems: defaultdict[Problem, list[int]], add_note: AddNote
) -> None:
    """Give each row its image's labels, from all rows of that image. Raise their problems with the other `problems`."""
    is_multilabel = sheet.options.classes.is_multilabel
    collector = LabelCollector(sheet.label_format)
    invalid = {number for numbers in problems.values() for number in numbers}
    for row in rows:
        table_row = sheet.table[row.number]
        reader = table_row.cells.get(sheet.columns["reader"], "") if is_multilabel else ""
        if row.number not in invalid and (earlier := collector.add(row.number, row.record, table_row.cells, reader)):
            conflict = CONFLICTING_STUDY_ROWS if table_row.target.is_group else CONFLICTING_IMAGE_ROWS
            problems[conflict] += [earlier, row.number]
    labels = collector.labels(sheet.location, sheet.options, problems, add_note)
    looks_multilabel = sheet.columns["reader"] or {*map(normalize_name, sheet.header)} & {*NO_FINDING_ALIASES}
    for problem in (NOT_ONE_HOT, CONFLICTING_IMAGE_ROWS):
        if problem in problems and looks_multilabel and not is_multilabel:
            problems[replace(problem, remedy=SINGLE_LABEL_REMEDY)] = problems.pop(problem)
    raise_row_problems(sheet.location, problems)
    for row in rows:
        row.change(labels=labels[row.image_ref])
        if not row.record.labels:
            row.leave_out(Reason.NO_FINDING)


def _add_notes(sheet: ManifestSheet, rows: Sequence[IndexRow], headers: Headers, add_note: AddNote) -> None:
    """Tell of the rows that label several images, and raise UnreadableData if that may reach the wrong side."""
    is_case_level = sheet.options.classes.is_case_level
    grouped = [row for row in rows if sheet.table[row.number].target.is_group]
    sides = [
        RowSides.of(number, sheet.table[number].cells, [row.record for row in members], headers)
        for number, members in groupby(grouped, lambda row: row.number)
    ]
    if grouped and not is_case_level:
        row_count, image_count = format_count(len(sides), "row"), format_count(len(grouped), "image")
        add_note(f"{row_count} for patients, studies or folders: the labels count for all their {image_count}.")
    check_sides(sheet.location, sides, sheet.columns["label"], add_note, is_case_level=is_case_level)
    cells = [row.cells for row in sheet.accepted]
    for note in describe_unread_cells(sheet.location, sheet.header, sheet.options.subgroup_columns, cells):
        add_note(note)
