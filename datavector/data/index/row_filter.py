"""Apply `data.filter` to a manifest's rows.

A filter may stand for consent. So a row that fails it is a *refusal*: its images are excluded, even if an accepted row
selects them too. Only a filter on the reader column chooses among the rows of an image.

A refusal is never validated, and has no say in how accepted rows resolve. If it is ambiguous, it covers every image
that it may mean.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from datavector.data.index.locate_files import ResolvedRows, RowTarget, narrow_refusals_to_studies
from datavector.data.index.multilabel import AddNote, NumberedRows
from datavector.data.index.spreadsheet import cell_text
from datavector.data.index.study_dates import Headers, narrow_refusal_to_date, plausible_date_orders
from datavector.data.input_errors import WarningNote
from datavector.data.records import SERIES_FILTER_KEY, ImageRecord, ImageRef, ManifestOptions
from datavector.errors import DataError
from datavector.labels import LABEL_SEPARATOR
from datavector.utils.console import format_count, format_list
from datavector.utils.names import normalize_label, normalize_name

READER_COLUMNS = ("reader", "rad_id")
FRAME_NUMBER = re.compile(r"0*[1-9][0-9]{0,8}")


def column_filters(options: ManifestOptions, header: Sequence[str] = ()) -> dict[str, str]:
    """Return the filters that need a column. A case's series is found in DICOM headers, unless a column has it."""
    dicom_keys = {normalize_name(SERIES_FILTER_KEY)} if options.classes.is_case_level else set()
    dicom_keys -= set(map(normalize_name, header))
    return {column: value for column, value in options.filters.items() if normalize_name(column) not in dicom_keys}


def warn_of_unfiltered_consent(header: Iterable[str], filters: Iterable[str], add_note: AddNote) -> None:
    """Warn of each column without a filter whose name suggests consent, but not the date of one."""
    filtered = {*map(normalize_name, filters)}
    for column in header:
        name = normalize_name(column)
        if "consent" in name and "date" not in name and name not in filtered:
            advice = "If it records refusals, name it in data.filter, with the value of the rows that may be used."
            add_note(WarningNote(f"The column {column!r} excludes nobody, because it has no filter. {advice}"))


def filter_rows(
    location: str, rows: NumberedRows, filters: Mapping[str, str], reader_column: str, add_note: AddNote
) -> tuple[NumberedRows, NumberedRows]:
    """Return the accepted rows and the refusals. A row that fails only the filter on `reader_column` is neither."""
    if not rows:
        return [], []
    header_names = {normalize_name(name): name for name in reversed([*rows[0][1]])}
    accepted = rows
    refused_numbers = set[int]()
    for column, value in filters.items():
        name = header_names[normalize_name(column)]
        allowed = {normalize_label(part) for part in value.split(LABEL_SEPARATOR)}
        failing_numbers = {number for number, row in rows if normalize_label(row[name]) not in allowed}
        if name != reader_column:
            refused_numbers |= failing_numbers
        matching = [(number, row) for number, row in accepted if number not in failing_numbers]
        if not matching:
            raise DataError(
                f"{location} has no row whose {column!r} is {value!r}",
                remedy="write a value of that column in data.filter, or several with | between them",
            )
        if left_out_count := len(accepted) - len(matching):
            add_note(f"{format_count(left_out_count, 'row')} left out, whose {column!r} is not {value!r}.")
        accepted = matching
    return accepted, [(number, row) for number, row in rows if number in refused_numbers]


class Refusals:
    """The images that refusals cover, and the accepted rows that have lost images to them."""

    def __init__(self) -> None:
        self._rows = defaultdict[Path, dict[int, list[int]]](dict)  # by file and frame; frame 0 is the whole file
        self._excluded = set[ImageRef]()
        self._conflicts = set[tuple[int, int]]()

    def add(self, row_number: int, target: RowTarget, frame_cell: str) -> None:
        """Add a refusal. It covers whole files, unless it names one file and a valid frame."""
        frame = int(frame_cell) if FRAME_NUMBER.fullmatch(frame_cell) and not target.is_group else 0
        for path in {path for path, _ in target.image_refs}:
            self._rows[path].setdefault(frame, []).append(row_number)

    def rows_against(self, record: ImageRecord) -> list[int]:
        """Return the row numbers of the refusals that cover a record's image, or a part of it."""
        rows_by_frame = self._rows.get(record.path, {})
        frames = (0, record.frame) if record.frame else rows_by_frame
        return [number for frame in frames for number in rows_by_frame.get(frame, ())]

    def apply(self, row_number: int, records: Iterable[ImageRecord]) -> list[ImageRecord]:
        """Return the records of an accepted row that no refusal covers, and remember the others for `report`."""
        kept = []
        for record in records:
            if refusing_rows := self.rows_against(record):
                self._excluded.add((record.path, record.frame))
                self._conflicts.add((min(refusing_rows), row_number))
            else:
                kept.append(record)
        return kept

    def report(self, location: str, add_note: AddNote, *, has_images_left: bool) -> None:
        """Warn of the images that `apply` has excluded, or raise DataError if there are no others."""
        if not self._conflicts:
            return
        pairs = format_list([f"row {refusal} overrides row {row}" for refusal, row in sorted(self._conflicts)])
        reason = f"because a row that fails data.filter wins over one that passes: {pairs}"
        remedy = "remove the failing row if it is outdated, or let each row name only its own files"
        if not has_images_left:
            raise DataError(f"{location} has no image left, {reason}", remedy=remedy)
        image_count = format_count(len(self._excluded), "image")
        add_note(WarningNote(f"{image_count} excluded, {reason}. If that is not intended, {remedy}."))


def collect_refusals(
    accepted: NumberedRows, refused: NumberedRows, resolved: ResolvedRows, columns: Mapping[str, str], headers: Headers
) -> Refusals:
    """Limit each refusal to its study, day or frame. One that names only a patient covers that patient's rows.

    Args:
        resolved: the rows' images, before studies or dates have narrowed them.
        columns: maps each standard column to its name in the header.
    """
    refusals = Refusals()
    if not refused:
        return refusals
    name_column = columns["file"] or columns["study"]
    refs_by_patient = defaultdict[str, list[ImageRef]](list)
    for (_, row), images in zip(accepted, resolved.targets, strict=True):
        if isinstance(images, RowTarget) and (patient := cell_text(row, columns["group"])):
            refs_by_patient[patient] += images.image_refs
    date_orders = list[str]()
    if columns["date"] and not columns["file"]:
        names = [row[name_column] for _, row in accepted]
        dates = [cell_text(row, columns["date"]) for _, row in accepted]
        date_orders = plausible_date_orders(names, resolved.targets, dates, headers)
    studies = [cell_text(row, columns["case"]) for _, row in refused]
    for (number, row), target in zip(
        refused, narrow_refusals_to_studies(resolved.refused, studies, headers), strict=True
    ):
        covered = target
        if not (target.image_refs or cell_text(row, name_column)):
            covered = RowTarget(refs_by_patient[cell_text(row, columns["group"])], is_group=True)
        elif date_orders:
            covered = narrow_refusal_to_date(
                row[name_column], target, cell_text(row, columns["date"]), date_orders, headers
            )
        refusals.add(number, covered, cell_text(row, columns["frame"]))
    return refusals
