"""Say what was read for consent, and what was concluded, so that a person can see a fault that no rule foresees.

`datavector check`, the preflight, each start of the agent, `simulate` and `base create` all show `report_consent`:

    Consent is read for each patient, by the column 'patient': it is given if 'consent' is 'yes'.
    'consent' is read as consent in 112 rows ('yes': 112), as an objection in 8 rows ('no': 6, 'Y': 2).
    8 objections, of which 8 match an image.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.group_columns import LESION_COLUMNS
from datavector.data.index.manifest import ManifestSheet
from datavector.data.index.multilabel import AddNote
from datavector.data.index.row_rules import CONSENT, YES_OR_NO, Reading, Rule, Table, format_values
from datavector.data.index.rows import Consent, IndexRow, Reason, in_use
from datavector.data.index.study_dates import Headers
from datavector.data.input_errors import UNKNOWN_PATIENT, WarningNote, format_rows, raise_row_problems
from datavector.data.notes import Note, summary_of
from datavector.errors import DataError
from datavector.utils.console import format_count
from datavector.utils.names import normalize_label, normalize_name

NO_CONSENT = f"No consent is read, as {CONSENT} is not set."
MIN_SUSPICIOUS_OBJECTIONS = 10  # if none of so many matches an image, their IDs may be of another kind


class Scope(NamedTuple):
    """What an ID stands for, and so what an objection covers, such as a "lesion", and how that is told."""

    unit: str
    source: str


BY_IMAGE = Scope("image", "as there are no patient IDs")
BY_FOLDER = Scope("folder", "by its name")


def count_scopes(rows: Sequence[IndexRow], headers: Headers, sheet: ManifestSheet | None) -> Counter[Scope]:
    """Count the images in use by what stands for their patient. A column that the hospital has named is believed."""
    scope_by_id = {header.study: Scope("examination", "by the DICOM study") for header in headers.values()}
    scope_by_id |= {header.patient: Scope("patient", "by the DICOM PatientID") for header in headers.values()}
    scope_by_id[""] = BY_IMAGE
    if sheet:
        scope_by_id |= _scopes_of_columns(sheet)
    ids_by_image = {row.image_ref: row.record.group for row in in_use(rows)}
    return Counter(scope_by_id.get(patient_id, BY_FOLDER) for patient_id in ids_by_image.values())


def _scopes_of_columns(sheet: ManifestSheet) -> dict[str, Scope]:
    mapped_names = {normalize_name(column): name for name, column in sheet.options.columns.items()}
    scope_by_id = dict[str, Scope]()
    for key, unit in (("study", "examination"), ("lesion", "lesion"), ("group", "patient")):
        column = sheet.columns[key]
        is_lesion = normalize_name(mapped_names.get(normalize_name(column), column)) in LESION_COLUMNS
        ids = (normalize("NFKC", sheet.cell(row, key)) for row in sheet.table.values() if column)
        scope_by_id |= dict.fromkeys(ids, Scope("lesion" if is_lesion else unit, f"by the column {column!r}"))
    case = sheet.columns["case"]
    return scope_by_id | {"": Scope("case", f"by the column {case!r}") if case else BY_IMAGE}


def report_consent(sheet: ManifestSheet, rows: Sequence[IndexRow], scopes: Counter[Scope], add_note: AddNote) -> Note:
    """Return the report, and add its warnings. Its `summary` is for logs, and quotes no cell.

    Raises:
        DataError: consent is read for less than a person.
    """
    lines = [NO_CONSENT]
    if rules := sheet.accepted[0].readings:
        _require_patients(sheet.location, scopes, rows)
        conditions = " and ".join(f"{rule.column!r} is {rule.values!r}" for rule in rules)
        lines = [f"Consent is read {_describe_scopes(scopes)}: it is given if {conditions}."]
        lines += [_describe_answers(rule, sheet.table, add_note) for rule in rules]
        lines.append(_describe_objections(rows, add_note))
    if unused_columns := sheet.unused_columns():  # one of them may record refusals
        lines.append(f"Unused columns: {', '.join(map(repr, unused_columns))}.")
    return Note(" ".join(map(summary_of, lines)), detail=["\n".join(lines)])


def _require_patients(location: str, scopes: Counter[Scope], rows: Sequence[IndexRow]) -> None:
    """Raise DataError if an objection could miss images of its patient. Until one comes, images need no ID."""
    for unit, source in (scope for scope in scopes if scope.unit != "patient" and scope != BY_IMAGE):
        raise DataError(
            f"{location}: consent is read for each {unit}, {source}, so an objection would miss the patient's other "
            "images",
            remedy=f"name the column of the patients in data.columns.patient, and fill it in every row; if each {unit} "
            "is another person, copy these IDs into a column patient",
        )
    if BY_IMAGE in scopes and any(row.reason is Reason.OBJECTION for row in rows):
        numbers = [row.number for row in in_use(rows) if not row.record.group]
        raise_row_problems(location, {UNKNOWN_PATIENT: numbers})


def _describe_scopes(scopes: Counter[Scope]) -> str:
    return ", and ".join(
        f"for each {unit}, {source}" + (f" ({format_count(count, 'image')})" if len(scopes) > 1 else "")
        for (unit, source), count in scopes.most_common()
    )


def _describe_answers(rule: Rule, table: Table, add_note: AddNote) -> Note:
    """Count a column's values by how they are read. Warn of objections that seem to be other words for consent."""
    answers = {reading: Counter[str]() for reading in Reading}
    for row in table.values():
        answers[row.readings[rule]][row.cells[rule.column]] += 1
    synonyms = {word for words in YES_OR_NO if words & rule.passing for word in words}
    if count := sum(count for value, count in answers[Reading.OBJECTION].items() if normalize_label(value) in synonyms):
        text = (
            f"{format_count(count, 'row counts as an objection', 'rows count as objections')}, although "
            f"{rule.column!r} has another word for {rule.values!r} there. If those patients consent, add their words "
            f"to {CONSENT}, as in 'yes|y'."
        )
        add_note(WarningNote(text))
    counts = {f"as {reading} in {format_count(values.total(), 'row')}": values for reading, values in answers.items()}
    summary = ", ".join(text for text, values in counts.items() if values)
    detail = ", ".join(f"{text} ({format_values(values)})" for text, values in counts.items() if values)
    return Note(f"{rule.column!r} is read {summary}.", detail=[f"{rule.column!r} is read {detail}."])


def _describe_objections(rows: Sequence[IndexRow], add_note: AddNote) -> str:
    """Count the objections that match an image. Some need not, as objectors' images are often not exported."""
    causes = {row.number: row.cause for row in rows if row.consent is Consent.OBJECTS}
    matching = {row.cause for row in rows if row.reason is Reason.OBJECTION and row.has_image}
    unmatched = [number for number, cause in causes.items() if cause not in matching]
    count = len(causes)
    matched = count - len(unmatched)
    line = f"{format_count(count, 'objection')}, of which {format_count(matched, 'matches', 'match')} an image"
    if count >= MIN_SUSPICIOUS_OBJECTIONS and not matched:
        advice = "Unless their images are not exported, their IDs are of another kind than those of the images."
        add_note(WarningNote(f"{line}, so they exclude nobody. {advice}"))
    elif unmatched:
        numbers = format_rows([f"row {number}" for number in unmatched])
        subject = format_count(len(unmatched), "objection matches", "objections match")
        add_note(f"{subject} no image: {numbers}. If these patients have images here, check their IDs.")
    return f"{line}." if count else "There is no objection."
