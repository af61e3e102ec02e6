"""Judge a manifest's rows by `data.select`, `data.consent` and the superseded `data.filter`.

| A row that | Excludes |
|---|---|
| fails `data.select`, or `data.filter` on the reader column | nothing, and is merely not used |
| fails `data.filter`, or has no answer for `data.consent` | its images, even if another row lists them |
| has another answer than yes for `data.consent` | also all other images of its patient |

The last two are *refusals*, and the last is an *objection*. Next, `refusals` and `refusing_patients` find their images.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from datavector.data.index.multilabel import AddNote, NumberedRows, Row
from datavector.data.index.spreadsheet import cell_text
from datavector.data.input_errors import WarningNote
from datavector.data.records import SERIES_FILTER_KEY, ImageRecord, ManifestOptions
from datavector.errors import DataError
from datavector.labels import LABEL_SEPARATOR
from datavector.utils.console import format_count
from datavector.utils.names import fold_case, normalize_label, normalize_name

CONSENT = "data.consent"
SELECT = "data.select"
FILTER = "data.filter"
READER_COLUMNS = ("reader", "rad_id")


@dataclass(frozen=True)
class Rule:
    """One entry of a setting: a column, and the values that pass, joined by `|`."""

    setting: str
    column: str
    values: str
    is_exact: bool = False

    def __str__(self) -> str:
        return f"{self.setting} on {self.column!r}"

    def passes(self, row: Row) -> bool:
        return self._spell(row[self.column]) in self._passing

    @cached_property
    def _passing(self) -> Set[str]:
        return {*map(self._spell, self.values.split(LABEL_SEPARATOR))}

    def _spell(self, text: str) -> str:
        return text if self.is_exact else normalize_label(text)


class JudgedRows(NamedTuple):
    """A manifest's rows, by what the rules make of them.

    Attributes:
        refused: the refusals. They need not be selected.
        patient_rows: those that list no image, and only hold a patient's consent, as in an export of REDCap.
        objections: the numbers of the refusals that exclude a patient.
        broken_rules: by the number of each refusal, a rule that it fails.
        heirs: by the number of each patient's first objection without an image, how many rows would inherit a yes.
    """

    all: NumberedRows
    accepted: NumberedRows
    refused: NumberedRows
    patient_rows: NumberedRows
    objections: Set[int]
    broken_rules: Mapping[int, Rule]
    heirs: Mapping[int, int]


def column_rules(options: ManifestOptions, header: Sequence[str] = ()) -> list[Rule]:
    """Return the rules that need a column, under its name in the header if it is there."""
    rules = []
    for setting, table in ((SELECT, options.select), (FILTER, options.filters), (CONSENT, options.consent)):
        is_exact = options.strict and setting == FILTER  # as released for guests
        for column, values in table.items():
            names = [name for name in header if name and normalize_name(name) == normalize_name(column)]
            if setting == CONSENT:  # of `Consent` and `consent`, either may hold the objection
                rules += [Rule(setting, name, values) for name in names or [column]]
            elif not _selects_series(column, options, header):
                rules.append(Rule(setting, names[0] if names and not is_exact else column, values, is_exact))
    return rules


def requested_series(options: ManifestOptions, header: Sequence[str] = ()) -> str:
    """Return the SeriesDescriptions that both `data.select` and `data.filter` allow; "" if neither names any."""
    entries = (*options.select.items(), *options.filters.items())
    requests = [values for column, values in entries if values and _selects_series(column, options, header)]
    names = requests[0].split(LABEL_SEPARATOR) if requests else []
    for request in requests[1:]:
        allowed = {fold_case(name.strip()) for name in request.split(LABEL_SEPARATOR)} - {""}
        names = [name for name in names if fold_case(name.strip()) in allowed]
    if requests and not names:
        raise DataError(f"{SELECT} and {FILTER} name different series", remedy=f"name the series only in {SELECT}")
    return LABEL_SEPARATOR.join(names)


def _selects_series(column: str, options: ManifestOptions, header: Sequence[str]) -> bool:
    """A case's series is found in DICOM headers, unless a column has it. A guest's always is."""
    if not options.classes.is_case_level:
        return False
    if options.strict:
        return column == SERIES_FILTER_KEY
    name = normalize_name(column)
    return name == normalize_name(SERIES_FILTER_KEY) and name not in map(normalize_name, header)


def judge_rows(
    location: str, rows: NumberedRows, rules: Sequence[Rule], columns: Mapping[str, str], add_note: AddNote
) -> JudgedRows:
    """Apply each rule to all rows, so that no selection hides a refusal. Raise DataError if one leaves no row.

    Args:
        columns: the header's names for `file`, `label`, `group` and `reader`, or "".
    """
    reads_consent = any(rule.setting == CONSENT for rule in rules)
    patient_rows = {number: row for number, row in rows if reads_consent and _is_patient_row(row, columns)}
    accepted = [(number, row) for number, row in rows if number not in patient_rows]
    objections = set[int]()
    broken_rules = dict[int, Rule]()
    for rule in rules:
        failing = {number: row for number, row in rows if not rule.passes(row)}
        if rule.setting == CONSENT:
            objections |= {number for number, row in failing.items() if row[rule.column]}
            consenting = {cell_text(row, columns["group"]) for row in patient_rows.values() if rule.passes(row)}
            inheriting = {number for number, row in failing.items() if cell_text(row, columns["group"]) in consenting}
            for number in inheriting - objections:
                del failing[number]
        only_chooses = rule.setting == SELECT or (rule.setting == FILTER and rule.column == columns["reader"])
        if not only_chooses:
            broken_rules |= dict.fromkeys(failing, rule)
        accepted = _leave_out(location, accepted, failing.keys(), rule, add_note)
    refused = [(number, row) for number, row in rows if number in broken_rules]
    consents = [(number, row) for number, row in patient_rows.items() if number not in broken_rules]
    unanswered = Counter(cell_text(row, columns["group"]) for number, row in refused if number not in objections)
    first_objections = dict[str, int]()
    for number in sorted(objections & {*patient_rows}):
        first_objections.setdefault(cell_text(patient_rows[number], columns["group"]), number)
    heirs = {number: unanswered[patient] for patient, number in first_objections.items()}
    return JudgedRows(rows, accepted, refused, consents, objections, broken_rules, heirs)


def _is_patient_row(row: Row, columns: Mapping[str, str]) -> bool:
    if not columns["file"] or cell_text(row, columns["file"]) or cell_text(row, columns["label"]):
        return False
    return bool(cell_text(row, columns["group"]))


def _leave_out(
    location: str, rows: NumberedRows, failing: Set[int], rule: Rule, add_note: AddNote
) -> list[tuple[int, Row]]:
    kept = [(number, row) for number, row in rows if number not in failing]
    if rows and not kept:
        raise DataError(
            f"{location} has no row whose {rule.column!r} is {rule.values!r}",
            remedy=f"write a value of that column in {rule.setting}, or several with | between them",
        )
    if count := len(rows) - len(kept):
        add_note(f"{format_count(count, 'row')} left out, whose {rule.column!r} is not {rule.values!r}.")
    return kept


def warn_of_unread_consent(header: Iterable[str], rules: Sequence[Rule], add_note: AddNote) -> None:
    """Until `data.consent` is set, warn of each unfiltered column whose name suggests consent, but not its date."""
    if any(rule.setting == CONSENT for rule in rules):
        return
    filtered = {rule.column for rule in rules if rule.setting == FILTER}
    for column in header:
        name = normalize_name(column)
        is_date = "date" in name.replace("consent", " ").split()
        if "consent" in name and not is_date and column not in filtered:
            advice = f"If it records refusals, name it in {CONSENT}, with the values that mean yes."
            add_note(WarningNote(f"The column {column!r} excludes nobody, as it is not read as consent. {advice}"))


def describe_consent(rules: Sequence[Rule], records: Sequence[ImageRecord], unused_columns: Collection[str]) -> str:
    """Say in one line how consent was read. It lists the unused columns, as one of them may record refusals."""

    def conditions(setting: str) -> str:
        return " and ".join(f"{rule.column!r} is {rule.values!r}" for rule in rules if rule.setting == setting)

    anonymous_count = sum(not record.group for record in records)
    scope = "for each patient"
    if anonymous_count == len(records):
        scope = "for each image, as there are no patient IDs"
    elif anonymous_count:
        scope += f", but for each image of the {anonymous_count:,} without a patient ID"
    if conditions(CONSENT):
        line = f"Consent is read {scope}: it is given if {conditions(CONSENT)}."
    elif conditions(FILTER):
        line = f"{CONSENT} is not set."
    else:
        line = f"No consent is read, as {CONSENT} is not set."
    if conditions(FILTER):
        line += f" {FILTER} is read for each image, which is used if {conditions(FILTER)}."
    if unused_columns:
        line += f" Unused columns: {', '.join(map(repr, unused_columns))}."
    return line
