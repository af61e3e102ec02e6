"""Tables with one line for each image, as spreadsheets and archives write them.

    file,label,split,group,frame
    scans/7.dcm,melanoma,train,patient 3,

`split` is train, val, test or empty. `group` is the patient. `frame` is the picture's number in a file with several,
from 1. Only `file` and `label` are needed; instead of `label` there may be a column for each class, with a 1 in one of
them. `datavector.data.index.subgroups` reads sex, age and device. Other columns are ignored, and so is what stands
above the
header. Paths begin in the table's folder, or in `Table.root`; `datavector.data.index.locate_files` finds the files.
`datavector.data.index.multilabel` reads several labels an image.

Without `file` a line stands for all pictures of a patient or study, as DICOM headers name it, or for those of one day:

    patient,date,label
    4711,2026-01-31,melanoma
"""

from __future__ import annotations

import csv
import io
import logging
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.dicom_headers import read_headers
from datavector.data.index.group_columns import choose_patient_column
from datavector.data.index.locate_files import MeantFiles, find_pictures, find_studied, narrow
from datavector.data.index.multilabel import (
    MARKS,
    NOTHINGS,
    THERE,
    UNCERTAIN,
    CellTexts,
    Form,
    GatheredLabels,
    Meaning,
    NumberedRows,
    Row,
    Tell,
    find_form,
    is_marked,
)
from datavector.data.index.patient_ids import patients_of
from datavector.data.index.spreadsheet import BEGIN, Sheet, read_sheets
from datavector.data.index.study_dates import on_days
from datavector.data.index.subgroups import Traits, find_traits
from datavector.data.input_errors import (
    ABSENT,
    CONTRADICTION,
    FRAME_OF_MANY,
    HIDDEN,
    NO_CLASS,
    NO_FRAME,
    NO_LABEL,
    NO_SPLIT,
    SHORTENED,
    TORN,
    Caution,
    Problem,
    refuse_lines,
    unmarked,
)
from datavector.data.io.dicom import Identity, hashed
from datavector.data.io.formats import EXTENSIONS, VOLUMES, extensions
from datavector.data.records import REST, SERIES, SPLITS, Record, Table
from datavector.errors import DataError, UnreadableData, UsageError
from datavector.labels import LABEL_SEPARATOR
from datavector.utils.console import format_count, format_list
from datavector.utils.fs import atomic_write
from datavector.utils.names import NO_VALUE, alike, key, plain

log = logging.getLogger(__name__)

COLUMNS: Mapping[str, tuple[str, ...]] = {  # our name of a column, and the names that tables give it
    "file": (
        "file", "filename", "file_name", "path", "file_path", "image", "image_id", "image_name", "image_path",
        "image_index", "imageid", "dicom_id",
    ),
    "label": ("label", "labels"),
    "split": ("split",),
    "group": ("patient", "patient_id", "patientid", "subject", "subject_id", "lesion", "lesion_id", "patienten_id",
        "patientennummer", "group",  # which may also be a ward, so that it counts last: see `choose_patient_column`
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
FINDINGS = ("finding labels", "class name")  # columns that may name several labels an image
ASK = "ask the aggregation site for a base model with several labels, and check the table with --labels several"
ONE = f"write a column label with one class for each image, or {ASK}"
CLASS_MARKS = {  # values of a column that stands for a class, and 1 if the image has it
    value: str(int(mark == THERE)) for value, mark in MARKS.items() if mark != UNCERTAIN
}

CONVERT = (  # public tables that do not name images one by one, by a column of theirs
    (
        "study id",
        "it has a line for each study",
        "join it with the table that names each study's images, on the column study_id (MIMIC-CXR: dicom_id in "
        "mimic-cxr-2.0.0-metadata.csv)",
    ),
    (
        "left fundus",
        "it has two images a line, and its columns N to O say what either eye shows",
        "write a line for each eye: Left-Fundus with Left-Diagnostic Keywords as its label, and the right one likewise",
    ),
)
MOST_ABSENT = 0.2  # share of a list's patients without files, above which a drive may be away
SCIENTIFIC = re.compile(r"\d([.,]\d+)?E\+\d+", re.IGNORECASE)  # 1,23E+05: so spreadsheets shorten long numbers
LONG = re.compile(r"\d{16,}")  # of such a number they keep 15 digits, and write zeros for the others
PATIENT = re.compile(r"(?<![^/\\])patient[ _-]?\w+(?=[/\\])", re.IGNORECASE)  # a folder, as in CheXpert's paths

Rows = Sequence[tuple[Record, Row]]
"""Records with their lines of the table."""


def write_manifest(path: Path, records: Iterable[Record], *, folder: Path) -> None:
    """Writes records as a table, atomically. Those of cases have a line for each picture, and a column `study`.

    Args:
        folder: images in it get relative paths, so that it can be moved together with the table; others absolute ones.
    """

    def name(image: Path) -> str:
        image = image.resolve()
        return os.path.relpath(image, path.parent.resolve()) if image.is_relative_to(folder.resolve()) else str(image)

    text, records = io.StringIO(), list(records)
    of_cases = any(record.others or record.study for record in records)
    writer = csv.writer(text)
    writer.writerow(("file", "label", "group", "frame", "split", *["study"] * of_cases))
    writer.writerows(
        (name(path), record.label, record.group, frame or "", record.split, *[record.study or record.path] * of_cases)
        for record in records
        for path, frame in record.pictures
    )
    with atomic_write(path) as file:
        file.write(text.getvalue().encode())


def read_rows(path: Path, table: Table, tell: Tell = log.info) -> Rows:
    """The records of a table with their lines, in the table's order. Repeated lines count once.

    Records have the table's own labels; several labels an image are those of classes. If lines are wrong, one error
    names all of them.

    Args:
        tell: takes sentences about what was left out, or is unknown.
    """
    where, header, lines, hidden, columns, form = _find_layout(path, table, tell)
    root, traits, answers = table.root or path.parent, find_traits(where, header, table.by), GatheredLabels(form)
    names: Sequence[str] = [row[columns["file"] or columns["study"]] for _, row in lines]
    places: Sequence[MeantFiles | Problem]
    try:
        if columns["file"]:
            places = find_pictures(names, root, tell, moved=bool(table.root), classes=table.classes)
        else:
            places = find_studied(names, root, tell, table.classes)
    except OSError as error:
        raise UnreadableData(
            f"a folder of the table's images cannot be listed ({error.strerror})",
            remedy="give the user that runs DataVector the right to read it",
        ) from error
    headers: Mapping[Path, Identity] = {}
    if table.classes.is_case_level or not columns["file"]:
        headers = read_headers(
            {path for place in places if isinstance(place, MeantFiles) for path, _ in place.pictures}
        )
    if table.classes.is_case_level and columns["file"]:
        places = narrow(places, [_given(row, columns["case"]) for _, row in lines], headers)
    if not columns["file"]:
        places = on_days(names, places, [_given(row, columns["date"]) for _, row in lines], headers, tell)
        lines, names, places = _without_absent(lines, names, places, tell)
    patients = _patients([row for _, row in lines], names, places, columns, table)
    studies = [_given(row, columns["case"]) for _, row in lines]
    shortened = _shortened(patients if columns["file"] else [*patients, *names]) | _shortened(studies)
    problems: defaultdict[Problem, list[int]] = defaultdict(list)
    for (line, row), name, place, patient, study in zip(lines, names, places, patients, studies, strict=True):
        found = _records(row, place, columns, patient, traits(row))
        if line in hidden:
            found = HIDDEN
        elif shortened & {patient, name, study}:
            found = SHORTENED
        if table.classes.is_case_level and isinstance(place, MeantFiles) and not isinstance(found, Problem):
            stands = name if place.many else _given(row, columns["lesion"])
            found = [_in_study(record, stands, study, headers.get(record.path)) for record in found]
        if not isinstance(found, Problem):
            reader = row.get(columns["reader"], "") if table.classes.is_multilabel else ""
            if all(answers.add(line, record, row, reader) for record in found):
                continue
            found = TORN if isinstance(place, MeantFiles) and place.many else CONTRADICTION
        problems[found].append(line)
    rows = answers.label(where, table, problems, tell)
    findings = not table.classes.is_multilabel and (columns["reader"] or set(map(alike, header)) & {*NOTHINGS})
    wrong = {NO_CLASS, CONTRADICTION} if findings else ()
    refuse_lines(where, {replace(each, remedy=ONE) if each in wrong else each: at for each, at in problems.items()})
    _tell_patients([] if table.classes.is_case_level else places, patients, tell)
    return rows


def _without_absent(
    lines: NumberedRows, names: Sequence[str], places: Sequence[MeantFiles | Problem], tell: Tell
) -> tuple[NumberedRows, Sequence[str], Sequence[MeantFiles | Problem]]:
    """Leaves out lines for patients and studies that are not among the files."""
    there = [place is not ABSENT for place in places]
    if all(there):
        return lines, names, places
    tell(f"{format_count(there.count(False), 'line')} left out, whose patient or study is not among the files.")
    named = set(names)
    absent = named - {name for name, is_present in zip(names, there, strict=True) if is_present}
    if len(absent) > MOST_ABSENT * len(named):
        text = (
            f"{len(absent):,} of {len(named):,} patients or studies of the table have no files: see whether all drives "
            "are mounted, and the export is complete."
        )
        tell(Caution(text))
    kept = [each for each, stays in zip(zip(lines, names, places, strict=True), there, strict=True) if stays]
    return [line for line, _, _ in kept], [name for _, name, _ in kept], [place for _, _, place in kept]


def _patients(
    rows: Sequence[Row],
    names: Sequence[str],
    places: Sequence[MeantFiles | Problem],
    columns: Mapping[str, str],
    table: Table,
) -> list[str]:
    """The patient of each line: by its column, else by the path, or by the name of a folder or study.

    Where DICOM headers name patients, that is left to `datavector.data.index.loader`.
    """
    found = [_given(row, columns["group"]) for row in rows]
    if columns["lesion"]:
        lesions = [_given(row, columns["lesion"]) for row in rows]
        owners = {lesion: patient for lesion, patient in zip(lesions, found, strict=True) if lesion and patient}
        found = [patient or owners.get(lesion, lesion) for lesion, patient in zip(lesions, found, strict=True)]
    if table.classes.is_multilabel:
        found = [own or "".join(PATIENT.findall(name)[:1]) for own, name in zip(found, names, strict=True)]
    many = {
        at: place for at, place in enumerate(places) if isinstance(place, MeantFiles) and place.many and not found[at]
    }
    files = {path for place in many.values() for path, _ in place.pictures}
    if files - patients_of(read_headers(files)).keys():
        found = [names[at] if at in many else own for at, own in enumerate(found)]
    return found


def _records(
    row: Row, place: MeantFiles | Problem, columns: Mapping[str, str], patient: str, traits: Traits
) -> Sequence[Record] | Problem:
    """The records of a line, without labels, or the line's fault."""
    if isinstance(place, Problem):
        return place
    split, frame = _given(row, columns["split"]), _given(row, columns["frame"])
    if split and split.lower() not in SPLITS:
        return NO_SPLIT
    if frame and place.many:
        return FRAME_OF_MANY
    if frame and not re.fullmatch(r"0*[1-9][0-9]{0,8}(\.0)?", frame):
        return NO_FRAME
    split, chosen = SPLITS[split.lower()] if split else "", int(float(frame or 0))
    return [Record(file, (), split, patient, number or chosen, traits) for file, number in place.pictures]


def _in_study(record: Record, name: str, study: str, header: Identity | None) -> Record:
    """A record with the study that its line names, else that of its header, else the folder or patient of its line."""
    if header and (not study or header.study in (study, hashed(study))):
        study = header.study
    return replace(record, study=study or name)


def _tell_patients(places: Sequence[MeantFiles | Problem], patients: Sequence[str], tell: Tell) -> None:
    if whole := [place for place in places if isinstance(place, MeantFiles) and place.many]:
        pictures = format_count(sum(len(place.pictures) for place in whole), "picture")
        said = format_count(len(whole), "line")
        tell(f"{said} for patients, studies or folders: the labels count for all their {pictures}.")
    spellings = Counter(key(patient) for patient in {normalize("NFKC", patient) for patient in patients} - {""})
    if twice := sum(count > 1 for count in spellings.values()):
        tell(
            f"{format_count(twice, 'patient seems', 'patients seem')} to be written in several ways, such as 0012 and 12, "
            "or P-1 and p 1. Each way counts as a patient of its own."
        )


def _given(row: Row, column: str) -> str:
    """A cell's text; "" if the table has no such column, or if the cell has a word for no value."""
    value = row.get(column, "")
    return "" if value.lower() in NO_VALUE else value


def _shortened(numbers: Iterable[str]) -> Set[str]:
    """Numbers of patients that a spreadsheet has rounded: `1,23E+05`, or 15 digits and then zeros in all long ones."""
    given = Counter(numbers)
    long = {number: count for number, count in given.items() if LONG.fullmatch(number)}
    most = 2 * sum(long.values()) > given.total() > 1  # a hash may have digits alone, but few do
    rounded = most and not any(number[15:].strip("0") for number in long)
    return {number for number in given if SCIENTIFIC.fullmatch(number)} | (long.keys() if rounded else set())


class ListSheet(NamedTuple):
    """The sheet that has the columns.

    Attributes:
        where: its name for messages.
        hidden: numbers of lines that people do not see.
        columns: the table's name of each of our columns.
    """

    where: str
    header: Sequence[str]
    lines: NumberedRows
    hidden: Set[int]
    columns: Mapping[str, str]
    form: Form


class _Lacks(UnreadableData):
    """A sheet lacks a column, or lines: another may have them."""


def _find_layout(path: Path, table: Table, tell: Tell) -> ListSheet:
    """The first visible sheet that has the columns: others may explain it."""
    lacking, sheets = [], read_sheets(path)
    for sheet in sheets:
        said = list[str]()
        try:
            found = _layout(f"{path}, sheet {sheet.name!r}" if sheet.name else f"{path}", sheet, table, said.append)
        except _Lacks as error:
            lacking.append(error)
            continue
        if sheet.name:
            left_out = list[str]()
            with suppress(UnreadableData):  # a sheet that is not needed may be damaged, or too large
                left_out += (
                    repr(each.name) for each in sheets if found.header in [line for _, line in each.lines[:BEGIN]]
                )
            more = f", and {format_list(left_out)} with the same columns left out" if left_out else ""
            said.insert(0, f"Of several sheets {sheet.name!r} is read{more}.")
        for sentence in said:
            tell(sentence)
        return found
    raise UnreadableData(lacking[0].message, remedy=lacking[0].remedy)


def _layout(where: str, sheet: Sheet, table: Table, tell: Tell) -> ListSheet:
    header, lines, torn = _read(sheet, table)
    columns = _columns(where, header, lines, table)
    columns |= _patient_columns(header, lines, columns["group"], table, tell)
    if twice := sorted(torn & {*columns.values(), *table.only}):
        raise DataError(
            f"{where} has several columns called {twice[0]!r}, which say different things",
            remedy="give the one that counts a name of its own",
        )
    lines = _chosen(where, header, lines, table, tell)
    if not lines:
        raise _Lacks(f"{where} lists no image", remedy="add a line file,label for each image")
    form: Form | None
    if table.classes.is_multilabel:
        form = find_form(where, header, lines, columns, table)
    else:
        classes = [] if columns["label"] else _classes(where, header, lines, columns, table)
        form = OneLabel(columns["label"], classes, table)
    if form is None:
        raise _lacks(where, "label", header, table)
    return ListSheet(where, header, lines, sheet.hidden, columns, form)


def _chosen(where: str, header: Sequence[str], lines: NumberedRows, table: Table, tell: Tell) -> NumberedRows:
    """The lines that have the values of `Table.only`."""
    known = {alike(name): name for name in reversed(header)}
    for column, value in table.only.items():
        if alike(column) not in known:
            if table.classes.is_case_level and alike(column) == alike(SERIES):  # DICOM headers have it
                continue
            raise _lacks(where, column, header, table)
        name, wanted = known[alike(column)], {plain(each.strip()) for each in value.split(LABEL_SEPARATOR)}
        kept = [(line, row) for line, row in lines if plain(row[name]) in wanted]
        if lines and not kept:
            raise DataError(
                f"{where} has no line whose {column!r} is {value!r}",
                remedy="write a value of that column in data.only, or several with | between them",
            )
        if len(kept) < len(lines):
            tell(f"{format_count(len(lines) - len(kept), 'line')} left out, whose {column!r} is not {value!r}.")
        lines = kept
    return lines


def _read(sheet: Sheet, table: Table) -> tuple[list[str], NumberedRows, Set[str]]:
    """The names of the columns, each line with its number, and the names that columns with different values share.

    The header is the line with the most known names.
    """
    known = {alike(name) for names in (*COLUMNS.values(), table.columns.values()) for name in names} - {""}
    top = [*(values for _, values in sheet.lines[:BEGIN]), [], []]
    begin = max(range(len(top) - 1), key=lambda at: len(known & set(map(alike, top[at]))))
    header, second = top[begin : begin + 2]
    if sum(bool(name) and name == below for name, below in zip(header, second, strict=False)) > 1:
        begin, header = begin + 1, second  # a header of two lines, in which cells such as file are merged over both
    # Of several columns with one name the first counts that people see.
    seen = {name: at for at, name in reversed([*enumerate(header)]) if at not in sheet.unseen}
    named = {name: seen.get(name, header.index(name)) for name in header if name}
    others = [
        (at, named[name]) for at, name in enumerate(header) if name and at not in sheet.unseen and at != named[name]
    ]
    lines = sheet.lines[begin + 1 :]
    torn = {header[at] for at, first in others if any(_cell(values, at) != _cell(values, first) for _, values in lines)}
    return header, [(line, {name: _cell(values, at) for name, at in named.items()}) for line, values in lines], torn


def _cell(values: Sequence[str], at: int) -> str:
    return values[at] if at < len(values) else ""


def _columns(where: str, header: Sequence[str], lines: NumberedRows, table: Table) -> dict[str, str]:
    """The table's name of each of our columns; "" for those that it lacks, or that `table` switches off.

    One of `file` and `study` is there. The second may be the column of patients.
    """
    if unknown := sorted(name for name in table.columns if not any(name in names for names in COLUMNS.values())):
        raise UsageError(f"data.columns has no {unknown[0]!r}", remedy=f"map one of {', '.join(COLUMNS)}")
    known = {alike(name): name for name in reversed(header)}
    taken = {alike(name) for name in table.columns.values()}  # what somebody has named is free for nothing else
    columns = {}
    usual = {**COLUMNS, "label": (*COLUMNS["label"], *FINDINGS)} if table.classes.is_multilabel else COLUMNS
    for ours, names in usual.items():
        usual_names = [name for name in names if alike(name) not in taken]
        theirs = [table.columns[name] for name in names if name in table.columns] or usual_names
        columns[ours] = next((known[alike(name)] for name in theirs if alike(name) in known), "")
    columns["case"] = columns["study"] if table.classes.is_case_level else ""
    columns["study"] = "" if columns["file"] else columns["study"] or columns["group"]
    if "" not in (table.columns.get("file"), columns["study"]):  # nobody says that files have no column
        cells = (value.lower() for _, row in lines[:BEGIN] for value in row.values())
        chosen = any(name in table.columns for name in (*COLUMNS["study"], *COLUMNS["group"]))
        joined = not chosen and any(mark in known for mark, _, _ in CONVERT)
        if not lines or joined or any(cell.endswith((*extensions(table.classes), *VOLUMES)) for cell in cells):
            columns["study"] = ""  # the column of files has another name
    missing = [name for name in table.columns.values() if name and alike(name) not in known]
    if missing or not (columns["file"] or columns["study"]):
        raise _lacks(where, [*missing, "file"][0], header, table)
    return columns


def _patient_columns(
    header: Sequence[str], lines: NumberedRows, first: str, table: Table, tell: Tell
) -> dict[str, str]:
    """The column of patients as `group`. If it replaces `first`, a column of lesions, that is `lesion`."""
    patient = first
    if first and table.columns.keys().isdisjoint(COLUMNS["group"]):
        taken = {alike(name) for name in table.columns.values()}
        free = {alike(name): name for name in reversed(header) if alike(name) not in taken}
        names = [free[alike(name)] for name in COLUMNS["group"] if alike(name) in free]
        patient = choose_patient_column({name: [_given(row, name) for _, row in lines] for name in names}, tell)
    return {"group": patient, "lesion": "" if patient == first else first}


def _classes(
    where: str, header: Sequence[str], lines: NumberedRows, columns: Mapping[str, str], table: Table
) -> list[str]:
    """The columns that stand for a class each, in a table without a column of labels.

    They are those that have the name of a class, or else those that have a mark in every line.
    """
    others = [name for name in header if name and name not in columns.values()]
    known = {alike(name) for name in (*table.classes, *table.labels)} - {""}
    classes = [name for name in others if alike(name) in known]
    if len(classes) < 2:
        classes = [name for name in others if {row[name].lower() for _, row in lines} - {""} <= CLASS_MARKS.keys()]
        classes = [name for name in classes if any(row[name] for _, row in lines)]
    if len(classes) < 2:
        findings = [name for name in others if is_marked([row[name].lower() for _, row in lines if row[name]])]
        if len(findings) > 1:
            raise UnreadableData(
                f"{where} marks findings with -1 or blanks, such as {findings[0]!r}, while an image has one label here",
                remedy=ONE,
            )
        raise _lacks(where, "label", header, table)
    return classes


def _lacks(where: str, column: str, header: Sequence[str], table: Table) -> _Lacks:
    known = {alike(name) for name in (*COLUMNS["file"], *COLUMNS["label"], *table.columns.values())}
    found = f", found are {format_list(header, 20) or 'none'}"
    if any(f"{end}{after}" in f"{name.lower()} " for name in header for end in EXTENSIONS for after in " ,;"):
        found = "; the line names an image"
    elif header and not known & set(map(alike, header)):  # it may be no header, and hold a patient's name
        found = ""
    if column == "label" and (named := [name for name in header if alike(name) in FINDINGS]):
        return _Lacks(
            f"{where}, line 1: column 'label' is missing; {named[0]!r} may name several findings an image, while an "
            "image has one label here",
            remedy=f"say label = {named[0]!r} below data.columns if it names one, or {ASK}",
        )
    for mark, what, remedy in CONVERT:
        if column == "file" and mark in map(alike, header):
            return _Lacks(f"{where}, line 1: column 'file' is missing: {what}", remedy=remedy)
    return _Lacks(
        f"{where}, line 1: column {column!r} is missing{found}",
        remedy="begin the table with the names of its columns, such as file,label, or say in data.columns which is "
        "which, as in label = 'COLUMN'",
    )


class OneLabel(Form):
    """One label an image: a column has it, or there is a column for each class."""

    def __init__(self, column: str, classes: Sequence[str], table: Table) -> None:
        self._column, self._classes, self._table = column, classes, table

    def values(self, row: Row) -> CellTexts:
        if self._classes:
            return tuple([CLASS_MARKS.get(row[name].lower(), row[name]) for name in self._classes])
        one = re.fullmatch(r"""\[\s*['"]([^'"]*)['"]\s*\]""", row[self._column])  # ['N'], as pandas writes a list
        return (one[1] if one else row[self._column],)

    def meaning(self, values: CellTexts) -> Meaning:
        label = values[0]
        if self._classes:
            marks = dict(zip(self._classes, values, strict=True))
            if strange := next((name for name, mark in marks.items() if mark not in ("0", "1")), None):
                return Meaning({}, problem=unmarked(strange, marks[strange], "0 nor 1"))
            marked = [name for name, mark in marks.items() if mark == "1"]
            if len(marked) != 1 and REST not in self._table.labels:
                return Meaning({}, problem=NO_CLASS)
            label = LABEL_SEPARATOR.join(marked)
        if not (label or {"", REST} & set(self._table.labels)):
            return Meaning({}, problem=NO_LABEL)
        return Meaning({label: True})
