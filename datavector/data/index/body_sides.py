"""Find manifest rows that give one label to both sides of the body, such as both breasts, eyes or knees."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from datavector.data.index.multilabel import AddNote, NumberedRows
from datavector.data.input_errors import LABEL_ONE_SIDE, WarningNote
from datavector.data.io.dicom import DicomInfo
from datavector.data.records import ImageRecord
from datavector.utils.console import format_list

SIDE_WORDS = {"l", "r", "left", "right", "lt", "rt", "links", "rechts", "li", "re", "os", "od"}
BOTH_SIDES_WORDS = {"b", "both", "bilateral", "beide", "beidseits", "ou"}


def shows_both_sides(records: Sequence[ImageRecord], headers: Mapping[Path, DicomInfo]) -> bool:
    """Return whether the DICOM headers mark some of the images as left, and others as right."""
    return {headers[record.path].side for record in records if record.path in headers} >= {"L", "R"}


def warn_of_both_sides(rows: NumberedRows, add_note: AddNote, *, is_case_level: bool) -> None:
    """Warn of rows whose images show both sides.

    A case's label says that some image shows the finding. That is right for both sides, unless the row names one.
    """
    if is_case_level:
        rows = _rows_that_name_a_side(rows)
    if not rows:
        return
    numbers = format_list([str(number) for number, _ in rows])
    text = (
        f"The images of {'rows' if len(rows) > 1 else 'row'} {numbers} show both sides of the body, and both get the "
        f"row's label. If it is for one side, {LABEL_ONE_SIDE}."
    )
    add_note(WarningNote(text))


def _rows_that_name_a_side(rows: NumberedRows) -> NumberedRows:
    """Return the rows with left or right in a column of sides, which is recognized by most of its values."""
    votes = Counter[str]()
    for _, row in rows:
        for column, cell in row.items():
            if cell and cell.lower() not in BOTH_SIDES_WORDS:
                votes[column] += 1 if cell.lower() in SIDE_WORDS else -1
    side_columns = [column for column, vote in votes.items() if vote > 0]
    return [(number, row) for number, row in rows if any(row[column].lower() in SIDE_WORDS for column in side_columns)]
