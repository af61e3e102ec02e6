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
`data.consent` and `data.select`, `multilabel` parses findings, and `subgroups` reads sex, age and device. Next,
`manifest_rows` finds the images and patients of the parsed rows.
"""

import csv
import io
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from pathlib import Path
from typing import NamedTuple

from datavector.data.index.cell_alignment import require_aligned, require_complete
from datavector.data.index.group_columns import choose_patient_column
from datavector.data.index.multilabel import (
    MARKS,
    PRESENT,
    UNCERTAIN,
    AddNote,
    Annotation,
    CellTexts,
    LabelFormat,
    NumberedRows,
    Row,
    detect_label_format,
    is_finding_column,
)
from datavector.data.index.other_sheets import Telltales, reject_unread_sheets
from datavector.data.index.row_rules import (
    Rule,
    Table,
    TableRow,
    column_rules,
    is_data,
    judge_rows,
    visible_header,
)
from datavector.data.index.spreadsheet import SNIFF_ROWS, CellRows, ErrorCell, Sheet, cell_text, read_sheets
from datavector.data.index.subgroups import (
    find_subgroup_columns,
    label_column_candidates,
)
from datavector.data.input_errors import (
    MISSING_LABEL,
    NOT_ONE_HOT,
    format_rows,
    invalid_mark_problem,
)
from datavector.data.io.formats import IMAGE_EXTENSIONS, VOLUME_EXTENSIONS, supported_extensions
from datavector.data.records import OTHER_LABELS_KEY, ImageRecord, ManifestOptions
from datavector.errors import DataError, UnreadableData, UsageError
from datavector.labels import LABEL_SEPARATOR
from datavector.utils.console import format_count, format_list
from datavector.utils.fs import atomic_write
from datavector.utils.names import are_labels_redacted, normalize_label, normalize_name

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
REPEAT_SUFFIX = re.compile(r"\.+\d+$")  # pandas and R call a second column of a name `label.1` or `label...5`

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


class ManifestSheet(NamedTuple):
    """The sheet that holds the manifest, parsed.

    Attributes:
        location: the file and sheet name, for messages.
        root: the folder that its paths are relative to, and in which its patients and studies are looked up.
        hidden_rows: the numbers of the rows that are hidden in the spreadsheet.
        columns: maps each standard column to its name in the header.
        fault: why its labels would be misread, if so.
    """

    location: str
    options: ManifestOptions
    root: Path
    header: Sequence[str]
    table: Table
    accepted: Sequence[TableRow]
    hidden_rows: Set[int]
    columns: Mapping[str, str]
    label_format: LabelFormat
    error_cells: ErrorCells
    fault: DataError | None = None

    def cell(self, row: TableRow, column: str) -> str:
        """Return the text of a standard column, such as "split"; "" if there is none."""
        return cell_text(row.cells, self.columns[column])

    def unused_columns(self) -> list[str]:
        """Return the columns that are neither standard ones, labels or subgroups, nor in a rule."""
        used = {
            *self.columns.values(),
            *self.label_format.columns,
            *find_subgroup_columns(self.location, self.header, self.options.subgroup_columns).values(),
            *(rule.column for rule in column_rules(self.options, self.header)),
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
            manifest = _parse_sheet(location, options.root or path.parent, sheet, options, notes.append)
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
        ids={cell_text(row.cells, column) for row in sheet.table.values() for column in id_columns},
    )


def _id_columns(header: Sequence[str], columns: Mapping[str, str], options: ManifestOptions) -> set[str]:
    """Return the columns that name a row's file, study or patient. Beside a file, `columns` has no study."""
    study_names = {normalize_name(options.columns.get(name, name)) for name in COLUMN_ALIASES["study"]}
    studies = (name for name in header if normalize_name(name) in study_names)
    return {*(columns[key] for key in ("file", "study", "group", "lesion")), *studies} - {""}


def _parse_sheet(location: str, root: Path, sheet: Sheet, options: ManifestOptions, add_note: AddNote) -> ManifestSheet:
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
    reject_error_cells(location, error_cells, ({*columns.values()} - ignored) | {rule.column for rule in rules})
    table = judge_rows(location, numbered_rows, rules, columns, add_note)
    accepted = [row for row in table.values() if row.is_accepted]
    numbered_rows = [(row.number, row.cells) for row in accepted]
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
    findings = (columns["label"], *label_format.columns) if options.classes.is_multilabel else ()
    data_cells = [(number, cells) for number, cells in cell_rows if number in data_numbers]
    require_complete(location, full_header, data_cells, rules, sheet.delimiter, {*findings} - {""})
    subgroup_columns = find_subgroup_columns(location, header, options.subgroup_columns).values()
    reject_error_cells(location, error_cells, {*label_format.columns, *subgroup_columns})
    parsed = ManifestSheet(
        location, options, root, header, table, accepted, sheet.hidden_rows, columns, label_format, error_cells
    )
    visible_names = {index: name for index, name in enumerate(header) if index not in sheet.hidden_columns}
    return parsed._replace(fault=_find_repeated_labels(parsed, visible_names, cell_rows) or _find_unsplit_lists(parsed))


def _find_repeated_labels(sheet: ManifestSheet, names: Mapping[int, str], cell_rows: CellRows) -> DataError | None:
    """Return an error for an unread column that repeats a label column's name, and has other labels.

    Args:
        names: the header's names by their index.
    """
    label_columns = {sheet.columns["label"], *sheet.label_format.columns} - {""}
    by_name = {normalize_name(column): column for column in label_columns}
    cells = dict(cell_rows)
    for index, name in names.items():
        column = name if name in label_columns else by_name.get(normalize_name(REPEAT_SUFFIX.sub("", name)))
        for row in sheet.accepted if column else ():
            cell = _cell(cells[row.number], index)
            if column and cell and normalize_label(cell) != normalize_label(row.cells[column]):
                return DataError(
                    f"{sheet.location}, row {row.number}: column {index + 1} is a second {column!r}, which differs",
                    remedy="combine the two columns into one, or give the irrelevant one another name",
                )
    return None


def _find_unsplit_lists(sheet: ManifestSheet) -> DataError | None:
    """Return an error for cells that list several known findings in an unknown syntax."""
    label_format = sheet.label_format
    rows = sheet.accepted if label_format.unsplit_names else ()
    numbers = [f"row {row.number}" for row in rows if label_format.unsplit_names & {*label_format.values(row.cells)}]
    if not numbers:
        return None
    return DataError(
        f"{sheet.location}, {format_rows(numbers)}: {sheet.columns['label']!r} lists several findings in a syntax that "
        "is not read",
        remedy="write only | between them, as in effusion|nodule; if such a text is one finding, map it in data.labels",
    )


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


def reject_error_cells(location: str, error_cells: ErrorCells, columns: Collection[str]) -> None:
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
