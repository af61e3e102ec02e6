"""Read and write manifests: CSV files or spreadsheets with one row per image.

    file,label,split,group,frame
    scans/7.dcm,melanoma,train,patient 3,

Only `file` and `label` are required; one-hot columns, one per class, may replace `label`. `split` is train, val, test
or empty. `group` is the patient. `frame` selects a frame of a multi-frame file, starting at 1. Other columns and any
rows above the header are ignored. Paths are relative to the manifest's folder, or to `ManifestOptions.root`.

Without `file`, a row labels all images of a patient or study, identified as in the DICOM headers, or those of one day:

    patient,date,label
    4711,2026-01-31,melanoma

In this package, `cell_alignment` and `other_sheets` refuse a table that would be read in part, `row_rules` applies
`data.consent` and `data.select`, `locate_files` resolves the names, `multilabel` parses findings, and `subgroups` reads
sex, age and device.
"""

import csv
import io
import logging
import os
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import replace
from itertools import compress
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.body_sides import RowSides, check_sides
from datavector.data.index.cell_alignment import require_aligned, require_complete
from datavector.data.index.dicom_headers import read_headers
from datavector.data.index.group_columns import choose_patient_column
from datavector.data.index.locate_files import RowTarget, narrow_to_studies, resolve_ids, resolve_paths, target_files
from datavector.data.index.multilabel import (
    MARKS,
    NO_FINDING_ALIASES,
    PRESENT,
    UNCERTAIN,
    AddNote,
    Annotation,
    CellTexts,
    LabelCollector,
    LabelFormat,
    NumberedRows,
    Row,
    detect_label_format,
    is_finding_column,
)
from datavector.data.index.other_sheets import Telltales, reject_unread_sheets
from datavector.data.index.patient_ids import PATIENT_FOLDER, find_patient_ids
from datavector.data.index.refusals import FRAME_NUMBER, Refusals, collect_refusals
from datavector.data.index.refusing_patients import AcceptedFile, RefusingPatients, RefusingRow, find_objectors_rows
from datavector.data.index.row_rules import (
    JudgedRows,
    Rule,
    column_rules,
    is_data,
    judge_rows,
    reject_unread_consent,
    visible_header,
)
from datavector.data.index.spreadsheet import SNIFF_ROWS, CellRows, ErrorCell, Sheet, cell_text, read_sheets
from datavector.data.index.study_dates import narrow_to_dates
from datavector.data.index.study_lookup import SCIENTIFIC_NOTATION
from datavector.data.index.subgroups import (
    Subgroups,
    describe_unread_cells,
    find_subgroup_columns,
    label_column_candidates,
    make_subgroup_reader,
)
from datavector.data.input_errors import (
    CONFLICTING_IMAGE_ROWS,
    CONFLICTING_STUDY_ROWS,
    EMPTY_FILE_CELL,
    FRAME_WITHOUT_FILE,
    HIDDEN_ROW,
    INVALID_FRAME,
    INVALID_SPLIT,
    MISSING_LABEL,
    NOT_EXPORTED,
    NOT_ONE_HOT,
    ROUNDED_ID,
    Problem,
    WarningNote,
    format_rows,
    invalid_mark_problem,
    raise_row_problems,
)
from datavector.data.io.dicom import DicomInfo
from datavector.data.io.formats import IMAGE_EXTENSIONS, VOLUME_EXTENSIONS, supported_extensions
from datavector.data.patient_identity import hash_identifier
from datavector.data.records import OTHER_LABELS_KEY, SPLIT_ALIASES, ImageRecord, ManifestOptions
from datavector.errors import DataError, UnreadableData, UsageError
from datavector.labels import LABEL_SEPARATOR
from datavector.utils.console import format_count, format_list
from datavector.utils.fs import atomic_write
from datavector.utils.names import are_labels_redacted, normalize_label, normalize_name, normalize_patient_id

logger = logging.getLogger(__name__)

COLUMN_ALIASES: Mapping[str, tuple[str, ...]] = {  # each standard column, and the header names that are accepted for it
    "file": (
        "file", "filename", "file_name", "path", "file_path", "image", "image_id", "image_name", "image_path",
        "image_index", "imageid", "dicom_id",
    ),
    "label": ("label", "labels"),
    "split": ("split",),
    "group": ("patient", "patient_id", "patientid", "subject", "subject_id", "lesion", "lesion_id", "patienten_id",
        "patientennummer", "group",  # last, because it may also name a ward: see `choose_patient_column`
    ),
    "frame": ("frame",),
    "reader": ("reader", "rad_id"),
    "study": ("study", "study_instance_uid", "studyinstanceuid", "study_uid", "accession_number", "accessionnumber",
        "study_id",
    ),
    "date": ("study_date", "studydate", "exam_date", "examination_date", "scan_date", "acquisition_date", "date",
        "untersuchungsdatum", "aufnahmedatum", "datum",
    ),
}  # fmt: skip
MULTILABEL_COLUMN_ALIASES = ("finding labels", "class name")  # accepted as `label` for multi-label data only
REQUEST_MULTILABEL_MODEL = (
    "ask the aggregator's operator for a multi-label base model, and check the manifest with --task multilabel"
)
SINGLE_LABEL_REMEDY = f"write a column label with one class for each image, or {REQUEST_MULTILABEL_MODEL}"
ONE_HOT_VALUES = {  # the accepted cells of a one-hot column, normalized to "0" or "1"
    value: str(int(mark == PRESENT)) for value, mark in MARKS.items() if mark != UNCERTAIN
}

LAYOUTS_TO_CONVERT = (  # public datasets without one row per image: a telltale column, the problem, the remedy
    (
        "study id",
        "it has one row per study",
        "join it with the table that names each study's images, on the column study_id (MIMIC-CXR: dicom_id in "
        "mimic-cxr-2.0.0-metadata.csv)",
    ),
    (
        "left fundus",
        "it has two images per row, and its columns N to O say what either eye shows",
        "write one row per eye: Left-Fundus with Left-Diagnostic Keywords as its label, and the right one likewise",
    ),
)
MAX_NOT_EXPORTED_FRACTION = 0.2  # if more of the listed patients have no files, a drive may be unmounted
LONG_NUMBER = re.compile(r"\d{16,}")  # spreadsheets keep 15 digits of such a number, and zero the rest
MIN_NAMED_PATIENT_FOLDERS = 10  # fewer folders without a number may be `patient_photos` and `patient_scans`

RecordsWithRows = Sequence[tuple[ImageRecord, Row]]
"""Records, each with its manifest row."""
ErrorCells = Mapping[str, Sequence[ErrorCell]]
"""The cells with error values, by the name of their column."""


def write_manifest(path: Path, records: Iterable[ImageRecord], *, folder: Path) -> None:
    """Write records as a CSV manifest, atomically. Cases get one row per image, and a column `study`.

    Args:
        folder: images inside it get relative paths, so that it can be moved together with the manifest. All others
            get absolute paths.
    """

    def format_path(image: Path) -> str:
        image = image.resolve()
        return os.path.relpath(image, path.parent.resolve()) if image.is_relative_to(folder.resolve()) else str(image)

    records = list(records)
    is_case_level = any(record.extra_images or record.study for record in records)
    header = ["file", "label", "group", "frame", "split"]
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow([*header, "study"] if is_case_level else header)
    for record in records:
        for image_path, frame in record.image_refs:
            cells = [format_path(image_path), record.label, record.group, frame or "", record.split]
            writer.writerow([*cells, record.study or record.path] if is_case_level else cells)
    with atomic_write(path) as file:
        file.write(text.getvalue().encode())


def read_manifest(path: Path, options: ManifestOptions, add_note: AddNote = logger.info) -> RecordsWithRows:
    """Read a manifest's records with their rows, in file order. Duplicate rows count once.

    Single labels are returned as the manifest spells them; findings are already mapped to classes. All invalid rows
    are reported in one error.

    Args:
        add_note: receives messages about skipped rows and unknown findings.
    """
    rows, _ = read_sheet(path, find_manifest_sheet(path, options, add_note), options, add_note)
    return rows


def read_sheet(
    path: Path, sheet: ManifestSheet, options: ManifestOptions, add_note: AddNote
) -> tuple[RecordsWithRows, Refusals]:
    """Do the work of `read_manifest` for the sheet that `find_manifest_sheet` has returned, and tell who refuses."""
    location, header, judged, hidden_rows, columns, label_format, error_cells = sheet
    numbered_rows = judged.accepted
    root = options.root or path.parent
    read_subgroups = make_subgroup_reader(location, header, options.subgroup_columns)
    collector = LabelCollector(label_format)
    names: Sequence[str] = [row[columns["file"] or columns["study"]] for _, row in numbered_rows]
    stated = dict(zip(dict(judged.all), _stated_patients([row for _, row in judged.all], columns), strict=True))
    objectors_rows = find_objectors_rows(stated, judged.objections)
    refused_rows = judged.refused_with(objectors_rows)
    refused_names = [row[columns["file"] or columns["study"]] for _, row in refused_rows]
    try:
        if columns["file"]:
            resolved = resolve_paths(
                names, refused_names, root, add_note, is_relocated=bool(options.root), classes=options.classes
            )
        else:
            resolved = resolve_ids(names, refused_names, root, add_note, options.classes)
    except OSError as error:
        raise UnreadableData(
            f"a folder of the manifest's images cannot be listed ({error.strerror})",
            remedy="give the user that runs DataVector permission to read it",
        ) from error
    targets = resolved.targets
    headers = resolved.folder_headers
    if options.classes.is_case_level or not columns["file"]:
        headers = read_headers(target_files(targets))
    refusals = collect_refusals(judged, resolved, columns, headers)
    if options.classes.is_case_level and columns["file"]:
        targets = narrow_to_studies(targets, [cell_text(row, columns["case"]) for _, row in numbered_rows], headers)
    if not columns["file"] or (columns["date"] and headers):
        _reject_error_cells(location, error_cells, {columns["date"]})
        targets = narrow_to_dates(
            names, targets, [cell_text(row, columns["date"]) for _, row in numbered_rows], headers, add_note
        )
        numbered_rows, names, targets = _drop_not_exported(numbered_rows, names, targets, add_note)
    patients = patient_ids_of_rows([row for _, row in numbered_rows], names, targets, columns)
    studies = [cell_text(row, columns["case"]) for _, row in numbered_rows]
    if judged.refused:
        accepted_files = [
            AcceptedFile(file, stated[number] or patient)
            for (number, _), target, patient in zip(numbered_rows, targets, patients, strict=True)
            for file in target_files([target])
        ]
        refused_targets = dict(zip(dict(refused_rows), resolved.refused, strict=True))
        refusals.add_patients(_find_refusing_patients(sheet, stated, accepted_files, refused_targets))
    rounded_ids = _find_rounded_ids(patients if columns["file"] else [*patients, *names]) | _find_rounded_ids(studies)
    problems = _check_patient_rows(sheet)
    row_sides = []
    for (row_number, row), name, target, patient, study in zip(
        numbered_rows, names, targets, patients, studies, strict=True
    ):
        records_or_problem = _row_records(row, target, columns, patient, read_subgroups(row))
        if row_number in hidden_rows:
            records_or_problem = HIDDEN_ROW
        elif rounded_ids & {patient, name, study}:
            records_or_problem = ROUNDED_ID
        if (
            options.classes.is_case_level
            and isinstance(target, RowTarget)
            and not isinstance(records_or_problem, Problem)
        ):
            fallback_study = name if target.is_group else cell_text(row, columns["lesion"])
            records_or_problem = [
                _with_study(record, fallback_study, study, headers.get(record.path)) for record in records_or_problem
            ]
        if not isinstance(records_or_problem, Problem):
            reader = row.get(columns["reader"], "") if options.classes.is_multilabel else ""
            records = refusals.apply(row_number, records_or_problem)
            if len(records) > 1:
                row_sides.append(RowSides.of(row_number, row, records, headers))
            disputed = next((record for record in records if not collector.add(row_number, record, row, reader)), None)
            if disputed is None:
                continue
            records_or_problem = (
                CONFLICTING_STUDY_ROWS if isinstance(target, RowTarget) and target.is_group else CONFLICTING_IMAGE_ROWS
            )
            if row_number not in objectors_rows:
                problems[records_or_problem].append(collector.earlier_row(disputed, reader))
        if row_number not in objectors_rows:
            problems[records_or_problem].append(row_number)
    labelled_rows = collector.labelled_rows(location, options, problems, add_note)
    looks_multilabel = bool(columns["reader"] or set(map(normalize_name, header)) & {*NO_FINDING_ALIASES})
    needs_multilabel_hint = looks_multilabel and not options.classes.is_multilabel
    reported: dict[Problem, list[int]] = {}
    for problem, row_numbers in problems.items():
        if needs_multilabel_hint and problem in (NOT_ONE_HOT, CONFLICTING_IMAGE_ROWS):
            reported[replace(problem, remedy=SINGLE_LABEL_REMEDY)] = row_numbers
        else:
            reported[problem] = row_numbers
    raise_row_problems(location, reported)
    refusals.report(location, add_note, has_images_left=bool(labelled_rows))
    _add_patient_notes([] if options.classes.is_case_level else targets, patients, add_note)
    check_sides(location, row_sides, columns["label"], add_note, is_case_level=options.classes.is_case_level)
    for note in describe_unread_cells(location, header, options.subgroup_columns, [row for _, row in numbered_rows]):
        add_note(note)
    return labelled_rows, refusals


def _find_refusing_patients(
    sheet: ManifestSheet, stated: Mapping[int, str], accepted: Sequence[AcceptedFile], targets: Mapping[int, RowTarget]
) -> RefusingPatients:
    """Raise UnreadableData for an objection whose patient cannot be told.

    Args:
        stated: each row's patient by the manifest's columns.
        targets: of the refusals and the objectors' other rows, by their numbers.
    """
    columns = sheet.columns
    name_column = columns["file"] or columns["study"]
    subjects = {
        number: (cell_text(row, name_column), cell_text(row, columns["case"])) for number, row in sheet.rows.all
    }
    patient_ids = {cell_text(row, columns["group"]) for _, row in sheet.rows.all}  # `stated` also has lesions
    ids_by_subject = defaultdict[tuple[str, str], set[str]](set)
    for number, (name, study) in subjects.items():
        if name:
            ids_by_subject[name, study].add(stated[number])
    rows = []
    for number, target in targets.items():
        patient = stated[number] if stated[number] in patient_ids else ""
        other_ids = set() if patient else ids_by_subject[subjects[number]] & patient_ids
        rows.append(RefusingRow(number, patient, *subjects[number], target, other_ids))
    patients = RefusingPatients(accepted, rows, sheet.rows.objections)
    patients.require_known(sheet.location)
    return patients


def _check_patient_rows(sheet: ManifestSheet) -> defaultdict[Problem, list[int]]:
    """Find the rows that must not pass their yes on: hidden ones, and those that mark a class in its own column."""
    problems = defaultdict[Problem, list[int]](list)
    for number, row in sheet.rows.patient_rows:
        if number in sheet.hidden_rows:
            problems[HIDDEN_ROW].append(number)
        elif any(cell_text(row, column) for column in sheet.label_format.columns):
            problems[EMPTY_FILE_CELL].append(number)
    return problems


def _drop_not_exported(
    numbered_rows: NumberedRows, names: Sequence[str], targets: Sequence[RowTarget | Problem], add_note: AddNote
) -> tuple[NumberedRows, Sequence[str], Sequence[RowTarget | Problem]]:
    """Drop the rows of patients and studies that have no files, as when they were not exported from the PACS."""
    is_exported = [target is not NOT_EXPORTED for target in targets]
    if all(is_exported):
        return numbered_rows, names, targets
    add_note(
        f"{format_count(is_exported.count(False), 'row')} left out, whose patient or study is not among the files."
    )
    distinct_names = set(names)
    missing_names = distinct_names - {name for name, is_present in zip(names, is_exported, strict=True) if is_present}
    if len(missing_names) > MAX_NOT_EXPORTED_FRACTION * len(distinct_names):
        text = (
            f"{len(missing_names):,} of {len(distinct_names):,} patients or studies in the manifest have no files: "
            "check that all drives are mounted, and the export is complete."
        )
        add_note(WarningNote(text))
    return (
        list(compress(numbered_rows, is_exported)),
        list(compress(names, is_exported)),
        list(compress(targets, is_exported)),
    )


def patient_ids_of_rows(
    rows: Sequence[Row],
    names: Sequence[str],
    targets: Sequence[RowTarget | Problem],
    columns: Mapping[str, str],
) -> list[str]:
    """Return each row's patient: from its column, else from its path, else the name of its folder or study.

    Neither path nor name is used if the DICOM headers identify the patients of all such rows:
    `datavector.data.index.loader` then fills them in.
    """
    patients = _stated_patients(rows, columns)
    folders = _patient_folders(names)
    targets_without_patient = {
        index: target
        for index, target in enumerate(targets)
        if isinstance(target, RowTarget) and (folders[index] or target.is_group) and not patients[index]
    }
    files = {path for target in targets_without_patient.values() for path, _ in target.image_refs}
    if files - find_patient_ids(read_headers(files)).keys():
        patients = [
            (folders[index] or names[index]) if index in targets_without_patient else patient
            for index, patient in enumerate(patients)
        ]
    return patients


def _stated_patients(rows: Sequence[Row], columns: Mapping[str, str]) -> list[str]:
    """Return each row's patient from its column, else that of its lesion, else the lesion, else ""."""
    pairs = [(cell_text(row, columns["lesion"]), cell_text(row, columns["group"])) for row in rows]
    patient_by_lesion = {lesion: patient for lesion, patient in pairs if lesion and patient}
    return [patient or patient_by_lesion.get(lesion, lesion) for lesion, patient in pairs]


def _patient_folders(names: Sequence[str]) -> list[str]:
    """Return the folder in each path that names a patient, or ""."""
    matches = [PATIENT_FOLDER.findall(name) or [""] for name in names]
    outermost, innermost = ([folders[position] for folders in matches] for position in (0, -1))
    patients = max(outermost, innermost, key=lambda folders: len(set(folders)))
    distinct = set(patients) - {""}
    minimum = 2 if all(patient[-1].isdigit() for patient in distinct) else MIN_NAMED_PATIENT_FOLDERS
    return patients if len(distinct) >= minimum else [""] * len(names)


def _row_records(
    row: Row, target: RowTarget | Problem, columns: Mapping[str, str], patient: str, subgroups: Subgroups
) -> Sequence[ImageRecord] | Problem:
    """Return a row's unlabelled records, or its problem."""
    if isinstance(target, Problem):
        return target
    split = cell_text(row, columns["split"])
    frame = cell_text(row, columns["frame"])
    if split and split.lower() not in SPLIT_ALIASES:
        return INVALID_SPLIT
    if frame and target.is_group:
        return FRAME_WITHOUT_FILE
    if frame and not FRAME_NUMBER.fullmatch(frame):
        return INVALID_FRAME
    split = SPLIT_ALIASES[split.lower()] if split else ""
    selected_frame = int(frame or 0)
    return [
        ImageRecord(file, (), split, patient, number or selected_frame, subgroups) for file, number in target.image_refs
    ]


def _with_study(record: ImageRecord, fallback: str, study: str, header: DicomInfo | None) -> ImageRecord:
    """Give a record the study from its row, else from its header, else `fallback` (the row's folder or patient)."""
    if header and (not study or header.study in (study, hash_identifier(study))):
        study = header.study
    return replace(record, study=study or fallback)


def _add_patient_notes(targets: Sequence[RowTarget | Problem], patients: Sequence[str], add_note: AddNote) -> None:
    if multi_file_targets := [target for target in targets if isinstance(target, RowTarget) and target.is_group]:
        image_count = format_count(sum(len(target.image_refs) for target in multi_file_targets), "image")
        row_count = format_count(len(multi_file_targets), "row")
        add_note(f"{row_count} for patients, studies or folders: the labels count for all their {image_count}.")
    spellings = Counter(
        normalize_patient_id(patient) for patient in {normalize("NFKC", patient) for patient in patients} - {""}
    )
    if ambiguous_count := sum(count > 1 for count in spellings.values()):
        add_note(
            f"{format_count(ambiguous_count, 'patient seems', 'patients seem')} to be written in several ways, such "
            "as 0012 and 12, or P-1 and p 1. Each way counts as a separate patient."
        )


def _find_rounded_ids(identifiers: Iterable[str]) -> Set[str]:
    """Find IDs that a spreadsheet has rounded: `1,23E+05`, or 15 digits followed by zeros in all long IDs."""
    counts = Counter(identifiers)
    long_counts = {number: count for number, count in counts.items() if LONG_NUMBER.fullmatch(number)}
    are_mostly_long = 2 * sum(long_counts.values()) > counts.total() > 1  # a few hashes may consist of digits only
    are_rounded = are_mostly_long and not any(number[15:].strip("0") for number in long_counts)
    return {number for number in counts if SCIENTIFIC_NOTATION.fullmatch(number)} | (
        long_counts.keys() if are_rounded else set()
    )


class ManifestSheet(NamedTuple):
    """The sheet that holds the manifest, parsed.

    Attributes:
        location: the file and sheet name, for messages.
        hidden_rows: the numbers of the rows that are hidden in the spreadsheet.
        columns: maps each standard column to its name in the header.
    """

    location: str
    header: Sequence[str]
    rows: JudgedRows
    hidden_rows: Set[int]
    columns: Mapping[str, str]
    label_format: LabelFormat
    error_cells: ErrorCells

    def unused_columns(self, options: ManifestOptions) -> list[str]:
        """Return the columns that are neither standard ones, labels or subgroups, nor in a rule."""
        used = {
            *self.columns.values(),
            *self.label_format.columns,
            *find_subgroup_columns(self.location, self.header, options.subgroup_columns).values(),
            *(rule.column for rule in column_rules(options, self.header)),
        }
        return [name for name in self.header if name and name not in used]


class _NotAManifest(UnreadableData):
    """A sheet lacks a required column or has no rows, so the next sheet should be tried."""


def find_manifest_sheet(path: Path, options: ManifestOptions, add_note: AddNote) -> ManifestSheet:
    """Parse the first visible sheet that has the required columns. Other sheets may only hold explanations."""
    errors = []
    sheets = read_sheets(path, options)
    for sheet in sheets:
        if sheet.is_hidden:
            continue
        notes = [f"Of several sheets {sheet.name!r} is read."] if sheet.name else []
        location = f"{path}, sheet {sheet.name!r}" if sheet.name else f"{path}"
        try:
            manifest = _parse_sheet(location, sheet, options, notes.append)
        except _NotAManifest as error:
            errors.append(error)
            continue
        if other_sheets := [other for other in sheets if other is not sheet]:
            reject_unread_sheets(path, other_sheets, _telltales(manifest, options), options)
        for note in notes:
            add_note(note)
        return manifest
    if not errors:
        raise UnreadableData(f"{path} has no sheet to read", remedy="unhide one, or take it out of data.ignore_sheets")
    raise UnreadableData(errors[0].message, remedy=errors[0].remedy)


def _telltales(sheet: ManifestSheet, options: ManifestOptions) -> Telltales:
    id_columns = _id_columns(sheet.header, sheet.columns, options)
    id_names = (*id_columns, *COLUMN_ALIASES["file"], *COLUMN_ALIASES["study"], *COLUMN_ALIASES["group"])
    label_names = (sheet.columns["label"], *sheet.label_format.columns, *COLUMN_ALIASES["label"])
    return Telltales(
        id_columns={*map(normalize_name, id_names)},
        label_columns={*map(normalize_name, label_names)},
        ids={cell_text(row, column) for _, row in sheet.rows.all for column in id_columns},
    )


def _id_columns(header: Sequence[str], columns: Mapping[str, str], options: ManifestOptions) -> set[str]:
    """Return the columns that name a row's file, study or patient. Beside a file, `columns` has no study."""
    study_names = {normalize_name(options.columns.get(name, name)) for name in COLUMN_ALIASES["study"]}
    studies = (name for name in header if normalize_name(name) in study_names)
    return {*(columns[key] for key in ("file", "study", "group", "lesion")), *studies} - {""}


def _parse_sheet(location: str, sheet: Sheet, options: ManifestOptions, add_note: AddNote) -> ManifestSheet:
    full_header, cell_rows, header_number = _split_header(sheet, options)
    header = visible_header(full_header, options)
    numbered_rows, conflicting_names, error_cells = _name_cells(sheet, header, cell_rows, header_number)
    columns = _match_columns(location, header, numbered_rows, options)
    require_aligned(location, full_header, cell_rows, sheet.delimiter)
    columns |= _patient_columns(header, numbered_rows, columns["group"], options, add_note)
    rules = column_rules(options, header)
    if conflicts := sorted(conflicting_names & {*columns.values(), *(rule.column for rule in rules)}):
        raise DataError(
            f"{location} has several columns called {conflicts[0]!r}, with different values",
            remedy="give the correct one a unique name",
        )
    if missing := [rule.column for rule in rules if not rule.column or rule.column not in header]:
        raise _missing_column_error(location, missing[0], header, numbered_rows, options)
    id_columns = _id_columns(header, columns, options)
    numbered_rows = _drop_rows_without_data(numbered_rows, id_columns, columns["label"], rules, options, add_note)
    data_numbers = {number for number, _ in numbered_rows}
    error_cells = {
        column: [cell for cell in cells if column in id_columns or cell.row_number in data_numbers]
        for column, cells in error_cells.items()
    }
    ignored = {columns["date"] if columns["file"] else "", "" if options.classes.is_multilabel else columns["reader"]}
    _reject_error_cells(location, error_cells, ({*columns.values()} - ignored) | {rule.column for rule in rules})
    judged = judge_rows(location, numbered_rows, rules, columns, add_note)
    numbered_rows = judged.accepted
    if not numbered_rows:
        raise _NotAManifest(f"{location} lists no image", remedy="add a row file,label for each image")
    label_format: LabelFormat | None
    if options.classes.is_multilabel:
        label_format = detect_label_format(location, header, numbered_rows, columns, options)
    else:
        classes = [] if columns["label"] else _one_hot_columns(location, header, numbered_rows, columns, options)
        label_format = SingleLabelFormat(columns["label"], classes, options)
    if label_format is None:
        raise _missing_column_error(location, "label", header, numbered_rows, options)
    if not options.allows_unread_consent:
        reject_unread_consent(location, header, rules)
    findings = (columns["label"], *label_format.columns) if options.classes.is_multilabel else ()
    data_cells = [(number, cells) for number, cells in cell_rows if number in data_numbers]
    require_complete(location, full_header, data_cells, rules, sheet.delimiter, {*findings} - {""})
    subgroup_columns = find_subgroup_columns(location, header, options.subgroup_columns).values()
    _reject_error_cells(location, error_cells, {*label_format.columns, *subgroup_columns})
    return ManifestSheet(location, header, judged, sheet.hidden_rows, columns, label_format, error_cells)


def _drop_rows_without_data(
    rows: NumberedRows,
    id_columns: Set[str],
    label_column: str,
    rules: Sequence[Rule],
    options: ManifestOptions,
    add_note: AddNote,
) -> NumberedRows:
    """Drop the rows that name nothing. A finding amid the table stays, as an error: it may continue the row above."""
    numbers = {number for number, row in rows if is_data(row, id_columns, rules)}
    if options.classes.is_multilabel:
        last_number = max(numbers, default=0)
        numbers |= {number for number, row in rows if number < last_number and cell_text(row, label_column)}
    if count := len(rows) - len(numbers):
        add_note(f"{format_count(count, 'row')} without a file, study or patient left out.")
    return [(number, row) for number, row in rows if number in numbers]


def _reject_error_cells(location: str, error_cells: ErrorCells, columns: Collection[str]) -> None:
    """Raise UnreadableData for error cells in these columns. Read as empty, they could mean consent or no finding."""
    for column, cells in error_cells.items():
        if cells and column in columns:
            raise UnreadableData(
                f"{location}: the column {column!r} has an error value, or a formula that was never calculated, in "
                f"{format_rows([cell.name for cell in cells])}",
                remedy="export values, not formulas; or correct the formula, and let Excel calculate and save the "
                "file; only where an error is expected, as for a lookup without a match, use IFNA or IFERROR",
            )


def _split_header(sheet: Sheet, options: ManifestOptions) -> tuple[list[str], CellRows, int]:
    """Return the header, the rows below it, and its row number.

    The header is the row with the most recognized column names among the first SNIFF_ROWS rows.
    """
    standard_names = {
        normalize_name(name) for names in (*COLUMN_ALIASES.values(), options.columns.values()) for name in names
    } - {""}
    # Two empty rows are appended, so that there is always a header and a row below it.
    top_rows = [*(values for _, values in sheet.rows[:SNIFF_ROWS]), [], []]
    header_index = max(
        range(len(top_rows) - 1), key=lambda index: len(standard_names & set(map(normalize_name, top_rows[index])))
    )
    header, next_row = top_rows[header_index : header_index + 2]
    if sum(bool(name) and name == below for name, below in zip(header, next_row, strict=False)) > 1:
        # The header spans two rows, with cells such as `file` merged across both.
        header_index += 1
        header = next_row
    return header, sheet.rows[header_index + 1 :], sheet.rows[header_index][0] if header else 0


def _name_cells(
    sheet: Sheet, header: Sequence[str], numbered_rows: CellRows, header_number: int
) -> tuple[NumberedRows, Set[str], ErrorCells]:
    """Return the rows by column name, the names shared by columns with different values, and the error cells."""
    # Of several columns with one name the first visible one is used.
    visible_indices = {
        name: index for index, name in reversed([*enumerate(header)]) if index not in sheet.hidden_columns
    }
    column_indices = {name: visible_indices.get(name, header.index(name)) for name in header if name}
    duplicates = [
        (index, column_indices[name])
        for index, name in enumerate(header)
        if name and index not in sheet.hidden_columns and index != column_indices[name]
    ]
    conflicting_names = {
        header[index]
        for index, first in duplicates
        if any(_cell(values, index) != _cell(values, first) for _, values in numbered_rows)
    }
    names = {index: header[index] for index in (*column_indices.values(), *dict(duplicates))}
    error_cells = defaultdict[str, list[ErrorCell]](list)
    for cell in sheet.error_cells:
        if cell.column_index in names and cell.row_number > header_number:
            error_cells[names[cell.column_index]].append(cell)
    return (
        [
            (row_number, {name: _cell(values, index) for name, index in column_indices.items()})
            for row_number, values in numbered_rows
        ],
        conflicting_names,
        error_cells,
    )


def _cell(values: Sequence[str], index: int) -> str:
    return values[index] if index < len(values) else ""


def _match_columns(
    location: str, header: Sequence[str], numbered_rows: NumberedRows, options: ManifestOptions
) -> dict[str, str]:
    """Map each standard column to its name in the header; "" if it is missing or disabled in `options`.

    Exactly one of `file` and `study` is set, and identifies a row's images; `study` may be the patient column. The
    extra key `case` is the column that groups images into cases.
    """
    if unknown_keys := sorted(
        name for name in options.columns if not any(name in names for names in COLUMN_ALIASES.values())
    ):
        choices = ", ".join("patient" if name == "group" else name for name in COLUMN_ALIASES)
        raise UsageError(f"data.columns has no {unknown_keys[0]!r}", remedy=f"map one of {choices}")
    header_names = {normalize_name(name): name for name in reversed(header)}
    # A column that the user has mapped is not used for anything else.
    configured = {normalize_name(name) for name in options.columns.values()}
    columns = {}
    aliases = (
        {**COLUMN_ALIASES, "label": (*COLUMN_ALIASES["label"], *MULTILABEL_COLUMN_ALIASES)}
        if options.classes.is_multilabel
        else COLUMN_ALIASES
    )
    for standard_name, names in aliases.items():
        free_aliases = [name for name in names if normalize_name(name) not in configured]
        candidates = [options.columns[name] for name in names if name in options.columns] or free_aliases
        columns[standard_name] = next(
            (header_names[normalize_name(name)] for name in candidates if normalize_name(name) in header_names), ""
        )
    columns["case"] = columns["study"] if options.classes.is_case_level else ""
    columns["study"] = "" if columns["file"] else columns["study"] or columns["group"]
    # Rows would be identified by patient or study, and the user has not asked for that by mapping `file` to "".
    if "" not in (options.columns.get("file"), columns["study"]):
        cells = (value.lower() for _, row in numbered_rows[:SNIFF_ROWS] for value in row.values())
        is_id_configured = any(name in options.columns for name in (*COLUMN_ALIASES["study"], *COLUMN_ALIASES["group"]))
        needs_conversion = not is_id_configured and any(
            telltale in header_names for telltale, _, _ in LAYOUTS_TO_CONVERT
        )
        if (
            not numbered_rows
            or needs_conversion
            or any(cell.endswith((*supported_extensions(options.classes), *VOLUME_EXTENSIONS)) for cell in cells)
        ):
            columns["study"] = ""  # there is a file column, under an unrecognized name
    missing = [name for name in options.columns.values() if name and normalize_name(name) not in header_names]
    if missing or not (columns["file"] or columns["study"]):
        raise _missing_column_error(location, [*missing, "file"][0], header, numbered_rows, options)
    return columns


def _patient_columns(
    header: Sequence[str], numbered_rows: NumberedRows, default_column: str, options: ManifestOptions, add_note: AddNote
) -> dict[str, str]:
    """Return the header names for the keys `group` (the patient column) and `lesion`.

    `lesion` is `default_column` if that turns out to identify lesions rather than patients, and otherwise "".
    """
    patient = default_column
    if default_column and options.columns.keys().isdisjoint(COLUMN_ALIASES["group"]):
        configured = {normalize_name(name) for name in options.columns.values()}
        available = {normalize_name(name): name for name in reversed(header) if normalize_name(name) not in configured}
        names = [
            available[normalize_name(name)] for name in COLUMN_ALIASES["group"] if normalize_name(name) in available
        ]
        patient = choose_patient_column(
            {name: [cell_text(row, name) for _, row in numbered_rows] for name in names}, add_note
        )
    return {"group": patient, "lesion": "" if patient == default_column else default_column}


def _one_hot_columns(
    location: str,
    header: Sequence[str],
    numbered_rows: NumberedRows,
    columns: Mapping[str, str],
    options: ManifestOptions,
) -> list[str]:
    """Find the one-hot class columns of a manifest without a label column.

    These are the columns named after classes, or else those that contain only 0/1 marks.
    """
    unused_columns = label_column_candidates(header, columns, options)
    class_names = {normalize_label(name) for name in (*options.classes, *options.labels)} - {""}
    classes = [name for name in unused_columns if normalize_label(name) in class_names]
    if len(classes) < 2:
        classes = [
            name
            for name in unused_columns
            if {normalize_label(row[name]) for _, row in numbered_rows} - {""} <= ONE_HOT_VALUES.keys()
        ]
        classes = [name for name in classes if any(row[name] for _, row in numbered_rows)]
    if len(classes) < 2:
        findings = [
            name
            for name in unused_columns
            if is_finding_column([normalize_label(row[name]) for _, row in numbered_rows if row[name]])
        ]
        if len(findings) > 1:
            raise UnreadableData(
                f"{location} marks findings with -1 or blanks, such as {findings[0]!r}, while an image has one label "
                "here",
                remedy=SINGLE_LABEL_REMEDY,
            )
        raise _missing_column_error(location, "label", header, numbered_rows, options)
    return classes


def _missing_column_error(
    location: str, column: str, header: Sequence[str], rows: NumberedRows, options: ManifestOptions
) -> _NotAManifest:
    """Create the error for a missing column. It quotes the header only if that is unlikely to be a data row."""
    standard_names = {
        normalize_name(name) for name in (*COLUMN_ALIASES["file"], *COLUMN_ALIASES["label"], *options.columns.values())
    }
    detail = f", found are {format_list(header, 20) or 'none'}"
    if any(
        f"{suffix}{separator}" in f"{name.lower()} "
        for name in header
        for suffix in IMAGE_EXTENSIONS
        for separator in " ,;"
    ):
        detail = "; the row names an image"
    elif header and not standard_names & set(map(normalize_name, header)):  # it may be a data row with a patient's name
        recurs = any(row[name] == name for _, row in rows for name in row)
        detail = "" if recurs or not rows or are_labels_redacted() else detail
    if column == "label" and (
        multilabel_columns := [name for name in header if normalize_name(name) in MULTILABEL_COLUMN_ALIASES]
    ):
        return _NotAManifest(
            f"{location}, row 1: column 'label' is missing; {multilabel_columns[0]!r} may name several findings per "
            "image, while an image has one label here",
            remedy=f"set label = {multilabel_columns[0]!r} under data.columns if it names one, or "
            f"{REQUEST_MULTILABEL_MODEL}",
        )
    for telltale, problem, remedy in LAYOUTS_TO_CONVERT:
        if column == "file" and telltale in map(normalize_name, header):
            return _NotAManifest(f"{location}, row 1: column 'file' is missing: {problem}", remedy=remedy)
    settings = {rule.column: rule.setting for rule in column_rules(options, header)}
    remedy = (
        f"add that column, or correct its name in {settings[column]}"
        if column in settings
        else "begin the manifest with a header row, such as file,label, or map the columns in data.columns, "
        f"as with --set data.columns.{column if column in COLUMN_ALIASES else 'label'}=COLUMN"
    )
    return _NotAManifest(f"{location}, row 1: column {column!r} is missing{detail}", remedy=remedy)


class SingleLabelFormat(LabelFormat):
    """One label per image, from a label column or from one-hot columns."""

    def __init__(self, column: str, classes: Sequence[str], options: ManifestOptions) -> None:
        self._column = column
        self.columns = classes
        self._options = options

    def values(self, row: Row) -> CellTexts:
        if self.columns:
            return tuple([ONE_HOT_VALUES.get(normalize_label(row[name]), row[name]) for name in self.columns])
        singleton = re.fullmatch(r"""\[\s*['"]([^'"]*)['"]\s*\]""", row[self._column])  # ['N'], as pandas writes a list
        return (singleton[1] if singleton else row[self._column],)

    def interpret(self, values: CellTexts) -> Annotation:
        label = values[0]
        if self.columns:
            marks = dict(zip(self.columns, values, strict=True))
            if invalid_column := next((name for name, mark in marks.items() if mark not in ("0", "1")), None):
                return Annotation({}, problem=invalid_mark_problem(invalid_column, marks[invalid_column], "0 nor 1"))
            marked = [name for name, mark in marks.items() if mark == "1"]
            if len(marked) != 1 and OTHER_LABELS_KEY not in self._options.labels:
                return Annotation({}, problem=NOT_ONE_HOT)
            label = LABEL_SEPARATOR.join(marked)
        if not (label or {"", OTHER_LABELS_KEY} & set(self._options.labels)):
            return Annotation({}, problem=MISSING_LABEL)
        return Annotation({label: True})
