"""Say what was read for consent, and what was concluded, so that a person can see a fault that no rule foresees.

`datavector check`, the preflight, each start of the agent, `simulate` and `base create` all show `report_consent`:

    Consent is read for each patient, by the column 'patient': it is given if 'consent' is 'yes'.
    'consent' is read as consent in 112 rows ('yes': 112), as an objection in 8 rows ('no': 6, 'Y': 2).
    8 objections, of which 8 match an image.
"""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.dicom_headers import read_headers
from datavector.data.index.multilabel import AddNote
from datavector.data.index.refusals import Refusals
from datavector.data.index.row_rules import CONSENT, YES_OR_NO, JudgedRows, Reading, Rule, format_values
from datavector.data.index.spreadsheet import cell_text
from datavector.data.input_errors import UNKNOWN_PATIENT, WarningNote, format_rows, raise_row_problems
from datavector.data.notes import Note, summary_of
from datavector.data.records import ImageRecord, ManifestOptions
from datavector.errors import DataError
from datavector.utils.console import format_count
from datavector.utils.names import normalize_label, normalize_name

NO_CONSENT = f"No consent is read, as {CONSENT} is not set."
MIN_SUSPICIOUS_OBJECTIONS = 10  # if none of so many matches an image, their IDs may be of another kind
UNITS_BY_COLUMN_NAME = {  # the first pattern that is found decides; a column that fits none is taken for patients
    "patient": re.compile("patient|subject|participant|person"),
    "lesion": re.compile("lesion|läsion"),
    "examination": re.compile("study|exam|accession|series|visit|encounter|admission|case|^fall|untersuchung"),
    "folder": re.compile("folder|directory|ordner"),
}
NARROW_KEY = re.compile("lesion|study|accession")  # in `data.columns`
PARTICIPANT_ID = re.compile(r"(study|case) ?(id|no|nr|number)")  # a trial's or a registry's name for its patients


class Scope(NamedTuple):
    """What an objection covers, such as a "lesion", and how that is told."""

    unit: str
    source: str


BY_IMAGE = Scope("image", "as there are no patient IDs")


def report_consent(
    location: str,
    options: ManifestOptions,
    rows: JudgedRows,
    columns: Mapping[str, str],
    unused_columns: Collection[str],
    records: Sequence[ImageRecord],
    refusals: Refusals,
    add_note: AddNote,
) -> Note:
    """Return the report, and add its warnings. Its `summary` is for logs, and quotes no cell.

    Args:
        columns: maps each standard column to its name in the header.
        unused_columns: they are listed, as one of them may record refusals.
        records: one for each image in use, with its patient.
    Raises:
        DataError: consent is read for less than a person.
    """
    lines = [NO_CONSENT]
    if rows.answers:
        scopes = _count_scopes(options, rows, columns, records)
        _require_patients(location, scopes, records, refusals, has_objections=bool(rows.objections))
        conditions = " and ".join(f"{rule.column!r} is {rule.values!r}" for rule in rows.answers)
        lines = [f"Consent is read {_describe_scopes(scopes)}: it is given if {conditions}."]
        lines += [_describe_answers(rule, answers, add_note) for rule, answers in rows.answers.items()]
        lines.append(_describe_objections(len(rows.objections), refusals.objectors.unmatched, add_note))
    if unused_columns:
        lines.append(f"Unused columns: {', '.join(map(repr, unused_columns))}.")
    return Note(" ".join(map(summary_of, lines)), detail=["\n".join(lines)])


def unit_of_column(column: str, options: ManifestOptions) -> str:
    """Return what a column's IDs stand for, such as "patient" or "lesion"."""
    # A column that is mapped to `lesion` or `study` is that. One that is mapped to `patient` may still be less.
    mapped_names = {normalize_name(name): key for key, name in options.columns.items() if NARROW_KEY.match(key)}
    name = mapped_names.get(normalize_name(column), normalize_name(column))
    if name == normalize_name(options.columns.get("patient", "")) and PARTICIPANT_ID.fullmatch(name):
        return "patient"
    return next((unit for unit, pattern in UNITS_BY_COLUMN_NAME.items() if pattern.search(name)), "patient")


def _count_scopes(
    options: ManifestOptions, rows: JudgedRows, columns: Mapping[str, str], records: Sequence[ImageRecord]
) -> Counter[Scope]:
    """Count the images by what stands for their patient."""
    scope_by_id = dict[str, Scope]()
    for column in filter(None, map(columns.get, ("study", "lesion", "group"))):
        ids = {cell_text(row, column) for _, row in rows.all}
        ids |= {normalize("NFKC", text) for text in ids}
        scope_by_id |= dict.fromkeys(ids, Scope(unit_of_column(column, options), f"by the column {column!r}"))
    scope_by_id[""] = Scope("case", f"by the column {columns['case']!r}") if columns.get("case") else BY_IMAGE
    files = {record.group: record.path for record in records if record.group not in scope_by_id}
    for header in read_headers(files.values()).values():
        scope_by_id.setdefault(header.patient, Scope("patient", "by the DICOM PatientID"))
        scope_by_id.setdefault(header.study, Scope("examination", "by the DICOM study"))
    return Counter(scope_by_id.get(record.group, Scope("folder", "by its name")) for record in records)


def _require_patients(
    location: str, scopes: Counter[Scope], records: Sequence[ImageRecord], refusals: Refusals, *, has_objections: bool
) -> None:
    """Raise DataError if an objection could miss images of its patient. Until one comes, images need no ID."""
    for unit, source in (scope for scope in scopes if scope.unit != "patient" and scope != BY_IMAGE):
        raise DataError(
            f"{location}: consent is read for each {unit}, {source}, so an objection would miss the patient's other "
            "images",
            remedy=f"name the column of the patients in data.columns.patient, and fill it in every row; if each {unit} "
            "is another person, copy these IDs into a column patient",
        )
    if has_objections and BY_IMAGE in scopes:
        numbers = sorted(refusals.listing_rows[record.path] for record in records if not record.group)
        raise_row_problems(location, {UNKNOWN_PATIENT: numbers})


def _describe_scopes(scopes: Counter[Scope]) -> str:
    return ", and ".join(
        f"for each {unit}, {source}" + (f" ({format_count(count, 'image')})" if len(scopes) > 1 else "")
        for (unit, source), count in scopes.most_common()
    )


def _describe_answers(rule: Rule, answers: Mapping[Reading, Counter[str]], add_note: AddNote) -> Note:
    """Count a column's values by how they are read. Warn of objections that seem to be other words for consent."""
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


def _describe_objections(count: int, unmatched: Sequence[int], add_note: AddNote) -> str:
    """Count the objections that match an image. Some need not, as objectors' images are often not exported."""
    matched = count - len(unmatched)
    line = f"{format_count(count, 'objection')}, of which {format_count(matched, 'matches', 'match')} an image"
    if count >= MIN_SUSPICIOUS_OBJECTIONS and not matched:
        advice = "Unless their images are not exported, their IDs are of another kind than those of the images."
        add_note(WarningNote(f"{line}, so they exclude nobody. {advice}"))
    elif unmatched:
        rows = format_rows([f"row {number}" for number in unmatched])
        subject = format_count(len(unmatched), "objection matches", "objections match")
        add_note(f"{subject} no image: {rows}. If these patients have images here, check their IDs.")
    return f"{line}." if count else "There is no objection."
