"""Say what was read for consent, and what was concluded, so that a person can see a fault that no rule foresees.

`datavector check`, the preflight, each start of the agent, `simulate` and `base create` all show `report_consent`:

    Consent is read for each patient, by the column 'patient': it is given if 'consent' is 'yes'.
    'consent' is read as consent in 112 rows ('yes': 112), as an objection in 8 rows ('no': 6, 'Y': 2).
    8 objections, of which 8 match an image.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.dicom_headers import read_headers
from datavector.data.index.multilabel import AddNote
from datavector.data.index.refusals import Refusals
from datavector.data.index.row_rules import CONSENT, FILTER, JudgedRows, Reading, Rule, column_rules, format_values
from datavector.data.index.spreadsheet import cell_text
from datavector.data.input_errors import WarningNote, format_rows
from datavector.data.notes import Note, summary_of
from datavector.data.records import ImageRecord, ManifestOptions
from datavector.utils.console import format_count
from datavector.utils.names import normalize_label, normalize_name

NO_CONSENT = f"No consent is read, as {CONSENT} is not set."
MIN_SUSPICIOUS_OBJECTIONS = 10  # if none of so many matches an image, their IDs may be of another kind
SYNONYMS = (
    {"yes", "y", "true", "t", "1", "x", "ja", "j", "wahr", "oui", "si", "sí"},
    {"no", "n", "false", "f", "0", "nein", "falsch", "non"},
)
UNITS_BY_COLUMN_NAME = {  # the first pattern that is found decides; a column that fits none is taken for patients
    "patient": re.compile("patient|subject|participant|person"),
    "lesion": re.compile("lesion|läsion"),
    "examination": re.compile("study|exam|accession|series|visit|encounter|admission|case|^fall|untersuchung"),
    "folder": re.compile("folder|directory|ordner"),
}
NARROW_KEY = re.compile("lesion|study|accession")  # in `data.columns`


class Scope(NamedTuple):
    """What an objection covers, such as a "lesion", and how that is told."""

    unit: str
    source: str


BY_IMAGE = Scope("image", "as there are no patient IDs")


class ConsentReport(Note):
    """The report. `unit` is what most of the IDs stand for."""

    unit = "patient"


def report_consent(
    options: ManifestOptions,
    rows: JudgedRows,
    columns: Mapping[str, str],
    unused_columns: Collection[str],
    records: Sequence[ImageRecord],
    refusals: Refusals,
    add_note: AddNote,
) -> ConsentReport:
    """Return the report, and add its warnings. Its `summary` is for logs, and quotes no cell.

    Args:
        columns: maps each standard column to its name in the header.
        unused_columns: they are listed, as one of them may record refusals.
        records: one for each image in use, with its patient.
    """

    rules = column_rules(options, [*rows.all[0][1]])

    def conditions(setting: str) -> str:
        return " and ".join(f"{rule.column!r} is {rule.values!r}" for rule in rules if rule.setting == setting)

    lines = list[str]()
    scopes = Counter[Scope]()
    if conditions(CONSENT):
        scopes = _count_scopes(options, rows, columns, records)
        scope = _describe_scopes(scopes, add_note)
        lines.append(f"Consent is read {scope}: it is given if {conditions(CONSENT)}.")
        lines += [_describe_answers(rule, answers, add_note) for rule, answers in rows.answers.items()]
        lines.append(_describe_objections(len(rows.objections), refusals.objectors.unmatched, add_note))
    else:
        lines.append(f"{CONSENT} is not set." if conditions(FILTER) else NO_CONSENT)
    if conditions(FILTER):
        lines.append(f"{FILTER} is read for each image, which is used if {conditions(FILTER)}.")
    if unused_columns:
        lines.append(f"Unused columns: {', '.join(map(repr, unused_columns))}.")
    report = ConsentReport(" ".join(map(summary_of, lines)), detail=["\n".join(lines)])
    report.unit = next((scope.unit for scope, _ in scopes.most_common() if scope != BY_IMAGE), report.unit)
    return report


def unit_of_column(column: str, options: ManifestOptions) -> str:
    """Return what a column's IDs stand for, such as "patient" or "lesion"."""
    # A column that is mapped to `lesion` or `study` is that. One that is mapped to `patient` may still be less.
    mapped_names = {normalize_name(name): key for key, name in options.columns.items() if NARROW_KEY.match(key)}
    name = mapped_names.get(normalize_name(column), normalize_name(column))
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


def _describe_scopes(scopes: Counter[Scope], add_note: AddNote) -> str:
    """Say what stands for a patient. Warn if that is less than a person, as an objection then misses images."""
    for unit, source in (scope for scope in scopes if scope.unit != "patient" and scope != BY_IMAGE):
        text = f"Consent is read for each {unit}, {source}, so an objection may miss the patient's other images."
        add_note(WarningNote(f"{text} Name the column of the patients in data.columns.patient, or call it patient."))
    return ", and ".join(
        f"for each {unit}, {source}" + (f" ({format_count(count, 'image')})" if len(scopes) > 1 else "")
        for (unit, source), count in scopes.most_common()
    )


def _describe_answers(rule: Rule, answers: Mapping[Reading, Counter[str]], add_note: AddNote) -> Note:
    """Count a column's values by how they are read. Warn of objections that seem to be other words for consent."""
    synonyms = {word for words in SYNONYMS if words & rule.passing for word in words}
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
