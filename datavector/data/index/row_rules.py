"""Judge a manifest's rows by `data.select` and `data.consent`.

| A row that | Excludes |
|---|---|
| fails `data.select` | nothing, and is merely not used |
| has no answer for `data.consent` | its images, even if another row lists them |
| has another answer than yes for `data.consent` | also all other images of its patient |

The last two are *refusals*, and the last is an *objection*. `refusals` applies them to the images.

Tests: tests/datavector/data/index/test_consent.py, tests/datavector/data/index/test_refusals.py.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property

from datavector.data.index.locate_files import NO_TARGET, RowTarget
from datavector.data.index.multilabel import AddNote, NumberedRows, Row
from datavector.data.index.rows import Consent
from datavector.data.index.spreadsheet import cell_text, is_error_value
from datavector.data.patient_identity import id_in_table
from datavector.data.records import SERIES_FILTER_KEY, ManifestOptions
from datavector.errors import DataError
from datavector.labels import LABEL_SEPARATOR
from datavector.utils.console import format_count, format_list
from datavector.utils.names import MISSING_VALUES, are_labels_redacted, normalize_label, normalize_name

CONSENT = "data.consent"
SELECT = "data.select"
MAX_VALUES = 6  # in one list of a column's values
MAX_VALUE_LENGTH = 20  # characters
# In a column's normalized name. The date of a consent excludes nobody, but that of a refusal does.
CONSENT_WORD = re.compile(
    r"consent|\bconsenso\b|einwilligung|einverst|zustimmung|toestemming|samty[ck]ke|\bopt(ed)? ?in\b"
)
REFUSAL_WORD = re.compile(
    r"opt(ed)? ?out|object(ion|ed|or)|refus|revo[ck]|dissent|opposition|widerspr[uü]ch|widerruf|bezwaar"
    r"|withdr[ae]w(?!al ?time)|^(?=.*consent).*withdraw"  # a colonoscopy has a withdrawal time
)
YES_OR_NO = (
    {"yes", "y", "true", "t", "1", "x", "ja", "j", "wahr", "oui", "si", "sí"},
    {"no", "n", "false", "f", "0", "nein", "falsch", "non"},
)


class UnreadConsent(DataError):
    """A manifest has a column for consent that no setting reads."""


class Reading(StrEnum):
    """How a cell of a consent column is read."""

    CONSENT = "consent"
    INHERITED = "the consent of the patient's own row"
    OBJECTION = "an objection"
    NO_ANSWER = "no answer"


@dataclass(frozen=True)
class Rule:
    """One entry of a setting: a column, and the values that pass, joined by `|`."""

    setting: str
    column: str
    values: str

    def __str__(self) -> str:
        return f"{self.setting} on {self.column!r}"

    def passes(self, row: Row) -> bool:
        return normalize_label(row[self.column]) in self.passing

    @cached_property
    def passing(self) -> Set[str]:
        return {*map(normalize_label, self.values.split(LABEL_SEPARATOR))}


@dataclass(slots=True)
class TableRow:
    """A manifest's row, and what the rules make of it.

    Attributes:
        name: its cell for the file, or else for the study or patient whose images it labels.
        patient: the ID in its own cell, or else in another row of its lesion; "" for none, or a placeholder.
        is_patient_row: whether it lists no image, and only holds a patient's consent, as in an export of REDCap.
        readings: by each rule of `data.consent`.
        broken_rule: one that it fails, and if possible one of `data.consent`.
        target: its images, once `manifest_rows` has found them.
    """

    number: int
    cells: Row
    name: str
    patient: str
    is_patient_row: bool = False
    readings: dict[Rule, Reading] = field(default_factory=dict)
    broken_rule: Rule | None = None
    target: RowTarget = NO_TARGET

    @property
    def is_accepted(self) -> bool:
        return not (self.broken_rule or self.is_patient_row)

    @property
    def is_refusal(self) -> bool:
        return self.broken_rule is not None and self.broken_rule.setting == CONSENT

    @property
    def objects(self) -> bool:
        return Reading.OBJECTION in self.readings.values()

    @property
    def answers(self) -> dict[str, Consent]:
        meanings = {Reading.CONSENT: Consent.YES, Reading.OBJECTION: Consent.OBJECTS}
        return {
            rule.column: meanings[reading] if self.cells[rule.column] else Consent.EMPTY
            for rule, reading in self.readings.items()
        }

    @property
    def failure(self) -> str:
        """The `broken_rule` in words, with the cell; "" if there is none."""
        rule = self.broken_rule
        return f"row {self.number} fails {rule}, with {self.cells[rule.column]!r}" if rule else ""


Table = Mapping[int, TableRow]
"""A manifest's rows in their order, by number."""


def column_rules(options: ManifestOptions, header: Sequence[str] = ()) -> list[Rule]:
    """Return the rules that need a column, under its name in the header if it is there."""
    rules = []
    for setting, table in ((SELECT, options.select), (CONSENT, options.consent)):
        for column, values in table.items():
            names = [name for name in header if name and normalize_name(name) == normalize_name(column)]
            if setting == CONSENT:  # of `Consent` and `consent`, either may hold the objection
                rules += [Rule(setting, name, values) for name in names or [column]]
            elif not _selects_series(column, options, header):
                rules.append(Rule(setting, names[0] if names else column, values))
    return rules


def requested_series(options: ManifestOptions, header: Sequence[str] = ()) -> str:
    """Return the SeriesDescriptions that `data.select` allows; "" if it names none."""
    return next((values for column, values in options.select.items() if _selects_series(column, options, header)), "")


def _selects_series(column: str, options: ManifestOptions, header: Sequence[str]) -> bool:
    """A case's series is found in DICOM headers, unless a column has it."""
    if not options.classes.is_case_level:
        return False
    name = normalize_name(column)
    return name == normalize_name(SERIES_FILTER_KEY) and name not in map(normalize_name, header)


def visible_header(header: Sequence[str], options: ManifestOptions) -> list[str]:
    """Return the header with "" for each ignored column. Raise DataError if another setting reads one of them."""
    ignored = {*map(normalize_name, options.ignore_columns)} - {""}
    for setting, columns in (
        (CONSENT, options.consent),
        (SELECT, options.select),
        ("data.columns", options.columns.values()),
    ):
        if conflicts := [column for column in columns if normalize_name(column) in ignored]:
            raise DataError(
                f"{setting} reads the column {conflicts[0]!r}, which is declared irrelevant",
                remedy="take it out of data.ignore_columns (--ignore-column)",
            )
    return ["" if normalize_name(name) in ignored else name for name in header]


def is_data(row: Row, id_columns: Iterable[str], rules: Sequence[Rule]) -> bool:
    """Whether a row names a file, study or patient, or objects. Others are left over, as from a filled-down formula."""
    for column in id_columns:
        text = row.get(column, "")
        if text and (text.lower() not in MISSING_VALUES or is_error_value(text)):
            return True
    answers = (row[rule.column] for rule in rules if rule.setting == CONSENT and not rule.passes(row))
    return any(answer and not is_error_value(answer) for answer in answers)


def judge_rows(
    location: str, numbered_rows: NumberedRows, rules: Sequence[Rule], columns: Mapping[str, str], add_note: AddNote
) -> Table:
    """Apply each rule to all rows, so that no selection hides a refusal. Raise DataError if one leaves no row.

    Args:
        columns: maps each standard column to its name in the header, or to "".
    """
    has_patient_rows = bool(columns["file"]) and any(rule.setting == CONSENT for rule in rules)
    rows = []
    for number, cells in numbered_rows:
        patient = id_in_table(cell_text(cells, columns["group"]))
        lists_image = cell_text(cells, columns["file"]) or cell_text(cells, columns["label"])
        is_patient_row = has_patient_rows and bool(patient) and not lists_image
        name = "" if is_patient_row else cells[columns["file"] or columns["study"]]
        rows.append(TableRow(number, cells, name, patient, is_patient_row))
    for rule in rules:
        accepted = [row for row in rows if row.is_accepted]
        consenting = {row.patient for row in rows if row.is_patient_row and rule.passes(row.cells)}
        for row in rows:
            _apply_rule(rule, row, consenting)
        _report_rule(location, rule, accepted, add_note)
    lesions = [cell_text(row.cells, columns["lesion"]) for row in rows]
    patients = {lesion: row.patient for lesion, row in zip(lesions, rows, strict=True) if lesion and row.patient}
    for lesion, row in zip(lesions, rows, strict=True):
        row.patient = row.patient or patients.get(lesion, "")
    return {row.number: row for row in rows}


def _apply_rule(rule: Rule, row: TableRow, consenting: Set[str]) -> None:
    """`consenting` has the patients whose own row passes the rule."""
    has_objected = row.objects
    if rule.passes(row.cells):
        reading = Reading.CONSENT
    elif row.cells[rule.column] or rule.setting == SELECT:
        reading = Reading.OBJECTION
    else:
        reading = Reading.INHERITED if row.patient in consenting else Reading.NO_ANSWER
    if rule.setting == CONSENT:
        row.readings[rule] = reading
    if reading in (Reading.OBJECTION, Reading.NO_ANSWER) and not has_objected:
        row.broken_rule = rule


def _report_rule(location: str, rule: Rule, rows: Sequence[TableRow], add_note: AddNote) -> None:
    """Count those of the so far accepted `rows` that fail the rule."""
    count = sum(not row.is_accepted for row in rows)
    if rows and count == len(rows):
        values = format_values(Counter(row.cells[rule.column] for row in rows))
        detail = (
            "`datavector check` lists its values" if are_labels_redacted() else f"the rows in question have {values}"
        )
        raise DataError(
            f"{location} has no row whose {rule.column!r} is {rule.values!r} ({detail})",
            remedy=f"write the value of the rows that may be used in {rule.setting}, or several with | between them",
        )
    if count:
        add_note(f"{format_count(count, 'row')} left out, whose {rule.column!r} is not {rule.values!r}.")


def format_values(counts: Counter[str]) -> str:
    """List the commonest short values with their counts. There are limits, since a shifted column can hold names."""
    values = [value for value, _ in counts.most_common() if len(value) <= MAX_VALUE_LENGTH][:MAX_VALUES]
    parts = [f"{repr(value) if value else 'empty'}: {counts[value]:,}" for value in values]
    if other_count := counts.total() - sum(counts[value] for value in values):
        parts.append(f"{format_count(len(counts) - len(values), 'other value')}: {other_count:,}")
    return ", ".join(parts)


def speaks_of_consent(column: str) -> bool:
    """Whether a column may record refusals, to judge by its name."""
    name = normalize_name(column)
    is_date = not {"date", "datum"}.isdisjoint(CONSENT_WORD.sub(" ", name).split())
    return bool(REFUSAL_WORD.search(name) or (CONSENT_WORD.search(name) and not is_date))


def reject_unread_consent(location: str, header: Collection[str], rules: Sequence[Rule]) -> None:
    """Raise UnreadConsent for such columns, whatever their values: only the hospital knows which of them mean yes."""
    read_columns = {rule.column for rule in rules if rule.setting == CONSENT}
    unread = [column for column in header if column not in read_columns and speaks_of_consent(column)]
    if not unread:
        return
    is_selected = any(rule.column in unread for rule in rules)  # and so it cannot be ignored
    otherwise = f"rename it, also in {SELECT}" if is_selected else "name it in data.ignore_columns (--ignore-column)"
    raise UnreadConsent(
        f"{location}: no setting reads {format_list([*map(repr, unread)])} as consent, "
        "so patients who object would be used",
        remedy=f"name each such column in {CONSENT}, with the values that allow a patient's use, as in "
        f"--set {CONSENT}.COLUMN=yes; if it records no objections, {otherwise}",
    )
