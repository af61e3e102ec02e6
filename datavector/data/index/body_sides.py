"""Find manifest rows whose label may reach the wrong side of the body, such as the other breast, eye or knee."""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from datavector.data.index.multilabel import AddNote, Row
from datavector.data.input_errors import LABEL_ONE_SIDE, Problem, WarningNote, format_rows, raise_row_problems
from datavector.data.io.dicom import DicomInfo
from datavector.data.records import ImageRecord
from datavector.utils.names import MISSING_VALUES

SIDE_WORDS = {"l", "r", "left", "right", "lt", "rt", "links", "rechts", "li", "re", "os", "od"}
BOTH_SIDES_WORDS = {"b", "both", "bilateral", "beide", "beidseits", "ou"}


class RowSides(NamedTuple):
    """A manifest row, with the sides and the number of studies in its images' DICOM headers."""

    number: int
    row: Row
    sides: frozenset[str]
    study_count: int

    @classmethod
    def of(cls, number: int, row: Row, records: Sequence[ImageRecord], headers: Mapping[Path, DicomInfo]) -> RowSides:
        own_headers = [headers[record.path] for record in records if record.path in headers]
        sides = frozenset(header.side for header in own_headers)
        return cls(number, row, sides, len({header.study for header in own_headers}))

    @property
    def shows_both(self) -> bool:
        return self.sides >= {"L", "R"}

    @property
    def may_show_both(self) -> bool:
        """Whether it does, or its studies may be one of each side."""
        return self.shows_both or (self.study_count > 1 and self.sides not in ({"L"}, {"R"}))


def check_sides(
    location: str, rows: Sequence[RowSides], label_column: str, add_note: AddNote, *, is_case_level: bool
) -> None:
    """Raise UnreadableData for rows that name one side, although their images may show both.

    A row that names no side gets a warning, unless it is a case's: that label only says that some image shows the
    finding.
    """
    ambiguous = [entry for entry in rows if entry.may_show_both]
    problems = {}
    for column in sorted(_find_side_columns([entry.row for entry in ambiguous]) - {label_column}):
        problem = Problem(
            f"the column {column!r} names one side, but the images show both, or are of several studies without a side",
            f"{LABEL_ONE_SIDE}; if the label holds for all these images, name {column!r} in data.ignore_columns",
        )
        problems[problem] = [entry.number for entry in ambiguous if entry.row[column].lower() in SIDE_WORDS]
    raise_row_problems(location, problems)
    numbers = [str(entry.number) for entry in ambiguous if entry.shows_both]
    if numbers and not is_case_level:
        text = (
            f"The images of {'rows' if len(numbers) > 1 else 'row'} {format_rows(numbers)} show both sides of the "
            f"body, and both get the row's label. If it is for one side, {LABEL_ONE_SIDE}."
        )
        add_note(WarningNote(text))


def _find_side_columns(rows: Sequence[Row]) -> set[str]:
    """Return the columns in which most values are left or right."""
    votes = Counter[str]()
    for row in rows:
        for column, cell in row.items():
            if cell.lower() not in ("", *BOTH_SIDES_WORDS, *MISSING_VALUES):
                votes[column] += 1 if cell.lower() in SIDE_WORDS else -1
    return {column for column, vote in votes.items() if vote > 0}
