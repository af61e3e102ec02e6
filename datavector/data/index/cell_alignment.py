"""Refuse a text table whose cells may not be under their columns' names, because of a delimiter or a quote.

    file,patient,label
    2.png,P2,effusion,nodule    a delimiter that is not in quotes: the image would be negative for nodule

Some programs end each row with a delimiter, omit the empty cells at its end, or write line breaks within a quoted cell.
These tables are read. A workbook has none of these faults, since each of its cells has an address.

Tests: tests/datavector/data/index/test_cell_alignment.py.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import cache

from datavector.data.index.row_rules import CONSENT, YES_OR_NO, Rule
from datavector.data.index.spreadsheet import CellRows
from datavector.data.input_errors import Problem, raise_row_problems

TOO_MANY_CELLS = Problem(
    "there are more cells than the header names",
    "put each cell that contains the delimiter in double quotes, or add the missing name to the header",
)
TOO_FEW_CELLS = Problem("there are fewer cells than the header names", "write every cell, also the empty ones")
SWALLOWED_ROWS = Problem(
    "a quote that ends here has joined several rows into one cell", "remove the stray quotes, here and above"
)
# Without single letters, which may be a sex or a grade.
ANSWER_WORDS = {word for words in YES_OR_NO for word in words if len(word) > 1 or word.isdigit()}


def require_aligned(location: str, header: Sequence[str], rows: CellRows, delimiter: str) -> None:
    """Raise UnreadableData for the rows with surplus cells, and for those that have swallowed others."""
    if not (delimiter and rows and any(header)):
        return
    width = _named_width(header)
    usual_length = max(len(header), min(len(cells) for _, cells in rows))
    last_column = {cells[width - 1] for _, cells in rows if width <= len(cells) <= usual_length}
    problems = defaultdict[Problem, list[int]](list)
    for number, cells in rows:
        if len(cells) <= width:
            continue
        surplus = {*cells[width:]} - {""}
        # A spreadsheet that is saved as text pads the header. What stands below that is a note, or a shifted value.
        has_surplus = surplus if len(cells) > len(header) else surplus & last_column
        has_shifted_empty_cell = len(cells) > usual_length and cells[width - 1] and "" in last_column
        if has_surplus or has_shifted_empty_cell:
            problems[TOO_MANY_CELLS].append(number)
    if swallowing_rows := _find_swallowing_rows(rows, len(header), delimiter):
        problems[SWALLOWED_ROWS] = swallowing_rows
    raise_row_problems(location, problems)


def _find_swallowing_rows(rows: CellRows, width: int, delimiter: str) -> list[int]:
    """Find the cells whose lines are rows: their delimiters fit the columns, and so does one of their values."""
    suspects = list[tuple[int, set[tuple[int, str]]]]()
    for number, cells in rows:
        for column, cell in enumerate(cells):
            if delimiter not in cell:
                continue
            first, *others = ([*map(str.strip, line.split(delimiter))] for line in cell.splitlines())
            if others and column + len(first) <= width and len(others[-1]) == column + 1:
                entries = {*enumerate(first, column)}.union(*map(enumerate, others))
                suspects.append((number, {(index, text) for index, text in entries if text and index != column}))
    values = {entry for _, cells in rows for entry in enumerate(cells)} if suspects else set()
    return [number for number, entries in suspects if entries & values]


def require_complete(
    location: str,
    header: Sequence[str],
    rows: CellRows,
    rules: Sequence[Rule],
    delimiter: str,
    findings: Collection[str] = (),
) -> None:
    """Raise UnreadableData for the rows that end too early, if that may change a consent or a finding.

    Args:
        findings: the columns in which an empty cell is a label.
    """
    width = _named_width(header)
    short_rows = [(number, cells) for number, cells in rows if delimiter and len(cells) < width]
    consent = {rule.column: rule for rule in rules if rule.setting == CONSENT}
    decisive = {*findings, *(column for column, rule in consent.items() if "" in rule.passing)}
    omits_empty_cells = len(short_rows) > 1 and all(cells[width - 1] for _, cells in rows if len(cells) >= width)

    @cache
    def has_answers(index: int) -> bool:
        values = [cells[index] for _, cells in rows if index < len(cells) and cells[index]]
        return 2 * sum(value.isdigit() or value.lower() in ANSWER_WORDS for value in values) > len(values)

    incomplete = []
    for number, cells in short_rows:
        missing = {*header[len(cells) :]}
        last = len(cells) - 1
        ends_with_stray_answer = cells[last].lower() in ANSWER_WORDS and not has_answers(last)
        if (missing & decisive and not omits_empty_cells) or (missing & consent.keys() and ends_with_stray_answer):
            incomplete.append(number)
    raise_row_problems(location, {TOO_FEW_CELLS: incomplete} if incomplete else {})


def _named_width(header: Sequence[str]) -> int:
    return max((number for number, name in enumerate(header, 1) if name), default=0)
