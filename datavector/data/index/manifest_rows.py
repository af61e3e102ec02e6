"""Turn the rows of a parsed manifest into rows of the index: find their images and patients, then read their labels.

Tests: tests/datavector/data/index/test_manifest.py, tests/datavector/data/index/test_rows.py.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import replace
from itertools import groupby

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
from datavector.data.index.refusals import apply_refusals, report_refusals, trace_objectors
from datavector.data.index.row_rules import TableRow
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
from datavector.data.records import SPLIT_ALIASES, ImageRecord, ImageRef, ManifestOptions
from datavector.errors import UnreadableData
from datavector.utils.console import format_count
from datavector.utils.names import normalize_name

FRAME_NUMBER = re.compile(r"0*[1-9][0-9]{0,8}")
LONG_NUMBER = re.compile(r"\d{16,}")  # spreadsheets keep 15 digits of such a number, and zero the rest
MAX_NOT_EXPORTED_FRACTION = 0.2  # if more of the listed patients have no files, a drive may be unmounted
MIN_NAMED_PATIENT_FOLDERS = 10  # fewer folders without a number may be `patient_photos` and `patient_scans`
PATIENT_FOLDER = re.compile(r"(?<![^/\\])patient(?!s[\W\d_]) ?[\w-]+(?=[/\\])", re.IGNORECASE)  # as in CheXpert's paths

Targets = Mapping[int, RowTarget]
"""The images of each row of the table, by its number."""


def list_rows(sheet: ManifestSheet, options: ManifestOptions, add_note: AddNote) -> list[IndexRow]:
    """Return the index's rows, in the table's order. All invalid rows are reported in one error.

    Single labels stay as the manifest spells them; findings are already mapped to classes.
    """
    table = sheet.table

    # 1. Find each row's images.
    undated, headers = _locate_images(sheet, options, add_note)
    targets = _narrow_to_dates(sheet, undated, headers, add_note)
    ids = _listed_ids(sheet, targets)
    rows = _create_rows(sheet, options, targets, ids, headers)
    named_files = target_files(targets.values())
    other_days = {
        path: number
        for number, target in undated.items()
        for path in (target_files([target]) - named_files if target is not targets[number] else ())
    }
    rows += [
        IndexRow(ImageRecord(path, (), group=ids[number]), number, reason=Reason.NOT_NAMED)
        for path, number in sorted(other_days.items())
    ]

    # 2. Find their patients, and apply the refusals.
    identify_patients(rows, in_folders=False, joins=options.joins_ids)
    trace_objectors(sheet.location, rows, table, joins=options.joins_ids)
    covered = {number: _image_refs(sheet, row, targets[number]) for number, row in table.items() if row.is_refusal}
    accepted = in_use(rows)
    apply_refusals(rows, table, covered)

    # 3. Check and label the others. An objector's rows need not be valid: the files may be deleted already.
    objectors = table.keys() - {row.number for row in rows if row.reason is not Reason.OBJECTION}
    problems = _find_problems(sheet, targets, ids, objectors)
    _read_labels(sheet, options, rows, targets, problems, add_note)
    report_refusals(sheet.location, rows, accepted, table, add_note)
    _add_notes(sheet, options, rows, targets, headers, add_note)
    return rows


def _locate_images(sheet: ManifestSheet, options: ManifestOptions, add_note: AddNote) -> tuple[Targets, Headers]:
    """Resolve the rows' names, and return the headers that tell the studies of accepted rows apart."""
    accepted = sheet.accepted
    others = [row for row in sheet.table.values() if not row.is_accepted]
    resolve = resolve_paths if sheet.columns["file"] else resolve_ids
    names = [row.name for row in accepted], [row.name for row in others]
    try:
        found, headers = resolve(*names, sheet.root, options, add_note)
    except OSError as error:
        raise UnreadableData(
            f"a folder of the manifest's images cannot be listed ({error.strerror})",
            remedy="give the user that runs DataVector permission to read it",
        ) from error
    rows = [*accepted, *others]
    studies = [cell_text(row.cells, sheet.columns["case"]) for row in rows]
    if not sheet.columns["file"]:
        headers = read_headers(target_files(found))
    elif options.classes.is_case_level:
        needed = (target for row, study, target in zip(rows, studies, found, strict=True) if row.is_accepted or study)
        headers = read_headers(target_files(needed))
        found = narrow_to_studies(found, studies, headers)
    return {row.number: target for row, target in zip(rows, found, strict=True)}, headers


def _narrow_to_dates(sheet: ManifestSheet, targets: Targets, headers: Headers, add_note: AddNote) -> Targets:
    columns = sheet.columns
    if columns["file"] and not (columns["date"] and headers):
        return targets
    reject_error_cells(sheet.location, sheet.error_cells, {columns["date"]})
    numbers = [row.number for row in sheet.accepted]
    names = [row.name for row in sheet.accepted]
    dates = [cell_text(row.cells, columns["date"]) for row in sheet.accepted]
    undated = [targets[number] for number in numbers]
    dated = narrow_to_dates(names, undated, dates, headers, add_note)
    _note_not_exported(names, dated, add_note)
    narrowed = {**targets, **dict(zip(numbers, dated, strict=True))}
    orders = [] if columns["file"] else plausible_date_orders(names, undated, dates, headers)
    for number, row in sheet.table.items():
        if not row.is_accepted:
            date = cell_text(row.cells, columns["date"])
            narrowed[number] = narrow_refusal_to_date(row.name, targets[number], date, orders, headers)
    return narrowed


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


def _listed_ids(sheet: ManifestSheet, targets: Targets) -> dict[int, str]:
    """Return each row's ID: its patient, else its lesion, else from its path, else the name of its folder or study.

    Neither path nor name is used if the DICOM headers identify the patients of all such rows.
    """
    table = sheet.table
    ids = {number: row.patient or cell_text(row.cells, sheet.columns["lesion"]) for number, row in table.items()}
    folders = _patient_folders([row.name for row in table.values()])
    fallbacks = {
        number: folder or row.name
        for (number, row), folder in zip(table.items(), folders, strict=True)
        if not ids[number] and (folder or targets[number].is_group)
    }
    files = target_files(targets[number] for number in fallbacks if table[number].is_accepted)
    return ids | fallbacks if files - find_patient_ids(read_headers(files)).keys() else ids


def _patient_folders(names: Sequence[str]) -> list[str]:
    """Return the folder in each path that names a patient, or ""."""
    matches = [PATIENT_FOLDER.findall(name) or [""] for name in names]
    outermost, innermost = ([folders[position] for folders in matches] for position in (0, -1))
    patients = max(outermost, innermost, key=lambda folders: len(set(folders)))
    distinct = set(patients) - {""}
    minimum = 2 if all(patient[-1].isdigit() for patient in distinct) else MIN_NAMED_PATIENT_FOLDERS
    return patients if len(distinct) >= minimum else [""] * len(names)


def _create_rows(
    sheet: ManifestSheet, options: ManifestOptions, targets: Targets, ids: Mapping[int, str], headers: Headers
) -> list[IndexRow]:
    """Create an index row for each image of each row, with the label cell as it is written."""
    columns = sheet.columns
    read_subgroups = make_subgroup_reader(sheet.location, sheet.header, options.subgroup_columns)
    rows = []
    for number, table_row in sheet.table.items():
        cells, target = table_row.cells, targets[number]
        # Only an objection takes a guess for its images. Otherwise strangers would seem to be one patient.
        if target.problem and not table_row.objects:
            target = NO_TARGET
        reason = None if target.image_refs else Reason.NO_IMAGE
        if table_row.broken_rule:
            reason = Reason.NO_ANSWER if table_row.is_refusal else Reason.NOT_SELECTED
        labels = (cells[columns["label"]],) if cells.get(columns["label"]) else ()
        split = SPLIT_ALIASES.get(cell_text(cells, columns["split"]).lower(), "")
        subgroups = read_subgroups(cells) if table_row.is_accepted else {}
        lost_file = sheet.root / table_row.name if table_row.name and not target.image_refs else NO_FILE
        for path, frame in _image_refs(sheet, table_row, target) or [(NO_FILE, 0)]:
            study = ""
            if options.classes.is_case_level and path != NO_FILE:
                fallback = table_row.name if target.is_group else cell_text(cells, columns["lesion"])
                study = _study(cell_text(cells, columns["case"]), headers.get(path)) or fallback
            record = ImageRecord(path, labels, split, ids[number], frame, subgroups, study)
            rows.append(IndexRow(record, number, table_row.answers, lost_file, reason, table_row.failure))
    return rows


def _image_refs(sheet: ManifestSheet, row: TableRow, target: RowTarget) -> Sequence[ImageRef]:
    """Return a row's images: whole files, unless it names one file and a valid frame."""
    frame = cell_text(row.cells, sheet.columns["frame"])
    if target.is_group or not FRAME_NUMBER.fullmatch(frame):
        return target.image_refs
    return [(path, int(frame)) for path, _ in target.image_refs]


def _study(cell: str, header: DicomInfo | None) -> str:
    """Return the study from the row's cell, else from the header. A cell that has the header's UID gives its hash."""
    return header.study if header and (not cell or header.study == hash_identifier(cell)) else cell


def _find_problems(
    sheet: ManifestSheet, targets: Targets, ids: Mapping[int, str], objectors: Set[int]
) -> defaultdict[Problem, list[int]]:
    """Find the invalid ones among the accepted rows, and among those that pass a patient's yes on."""
    columns = sheet.columns
    rows = [row for row in sheet.accepted if targets[row.number].problem is not NOT_EXPORTED]
    names = [] if columns["file"] else [row.name for row in rows]
    rounded_ids = _find_rounded_ids([*(ids[row.number] for row in rows), *names])
    rounded_ids |= _find_rounded_ids(cell_text(row.cells, columns["case"]) for row in rows)
    problems = defaultdict[Problem, list[int]](list)
    for row in [*(row for row in sheet.table.values() if row.is_patient_row and not row.is_refusal), *rows]:
        target = targets[row.number]
        split, frame, study = (cell_text(row.cells, columns[name]) for name in ("split", "frame", "case"))
        if row.number in sheet.hidden_rows:
            problem: Problem | None = HIDDEN_ROW
        elif row.is_patient_row:
            has_mark = any(cell_text(row.cells, column) for column in sheet.label_format.columns)
            problem = EMPTY_FILE_CELL if has_mark else None
        elif rounded_ids & {ids[row.number], row.name, study}:
            problem = ROUNDED_ID
        elif split and split.lower() not in SPLIT_ALIASES:
            problem = target.problem or INVALID_SPLIT
        elif frame and (target.is_group or not FRAME_NUMBER.fullmatch(frame)):
            problem = target.problem or (FRAME_WITHOUT_FILE if target.is_group else INVALID_FRAME)
        else:
            problem = target.problem
        if problem and row.number not in objectors:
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
    sheet: ManifestSheet,
    options: ManifestOptions,
    rows: Sequence[IndexRow],
    targets: Targets,
    problems: defaultdict[Problem, list[int]],
    add_note: AddNote,
) -> None:
    """Give each row in use its image's labels, from all rows of that image. Raise these and the other `problems`."""
    is_multilabel = options.classes.is_multilabel
    collector = LabelCollector(sheet.label_format)
    invalid = {number for numbers in problems.values() for number in numbers}
    for row in in_use(rows):
        cells = sheet.table[row.number].cells
        reader = cells.get(sheet.columns["reader"], "") if is_multilabel else ""
        if row.number not in invalid and (earlier := collector.add(row.number, row.record, cells, reader)):
            conflict = CONFLICTING_STUDY_ROWS if targets[row.number].is_group else CONFLICTING_IMAGE_ROWS
            problems[conflict] += [earlier, row.number]
    labels = collector.labels(sheet.location, options, problems, add_note)
    looks_multilabel = sheet.columns["reader"] or {*map(normalize_name, sheet.header)} & {*NO_FINDING_ALIASES}
    for problem in (NOT_ONE_HOT, CONFLICTING_IMAGE_ROWS):
        if problem in problems and looks_multilabel and not is_multilabel:
            problems[replace(problem, remedy=SINGLE_LABEL_REMEDY)] = problems.pop(problem)
    raise_row_problems(sheet.location, problems)
    for row in in_use(rows):
        row.change(labels=labels[row.image_ref])
        if not row.record.labels:
            row.leave_out(Reason.NO_FINDING)


def _add_notes(
    sheet: ManifestSheet,
    options: ManifestOptions,
    rows: Sequence[IndexRow],
    targets: Targets,
    headers: Headers,
    add_note: AddNote,
) -> None:
    """Tell of the rows that label several images, and raise UnreadableData if that may reach the wrong side."""
    groups = [targets[row.number] for row in sheet.accepted if targets[row.number].is_group]
    if groups and not options.classes.is_case_level:
        image_count = format_count(sum(len(target.image_refs) for target in groups), "image")
        row_count = format_count(len(groups), "row")
        add_note(f"{row_count} for patients, studies or folders: the labels count for all their {image_count}.")
    sides = [
        RowSides.of(number, sheet.table[number].cells, [row.record for row in members], headers)
        for number, members in groupby(in_use(rows), lambda row: row.number)
        if targets[number].is_group
    ]
    check_sides(sheet.location, sides, sheet.columns["label"], add_note, is_case_level=options.classes.is_case_level)
    cells = [row.cells for row in sheet.accepted]
    for note in describe_unread_cells(sheet.location, sheet.header, options.subgroup_columns, cells):
        add_note(note)
