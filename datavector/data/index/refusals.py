"""Exclude the images of a manifest's refusals (see `row_rules`), even if accepted rows list them too.

A refusal needs no valid file or label, and has no say in how accepted rows resolve. If it is ambiguous, it covers
every image that it may mean.

Tests: tests/datavector/data/index/test_consent.py, tests/datavector/data/index/test_refusals.py.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path

from datavector.data.index.locate_files import ResolvedRows, RowTarget, narrow_refusals_to_studies
from datavector.data.index.multilabel import AddNote
from datavector.data.index.refusing_patients import Objectors, RefusingPatients
from datavector.data.index.row_rules import JudgedRows
from datavector.data.index.spreadsheet import cell_text
from datavector.data.index.study_dates import Headers, narrow_refusal_to_date, plausible_date_orders
from datavector.data.input_errors import WarningNote, format_rows
from datavector.data.records import ImageRecord, ImageRef
from datavector.errors import DataError
from datavector.utils.console import format_count, format_list

MAX_OBJECTION_FRACTION = 0.2  # of the images; an ID with more is probably a placeholder, such as `unknown`
FRAME_NUMBER = re.compile(r"0*[1-9][0-9]{0,8}")


class Refusals:
    """The images that refusals cover, and the accepted rows that have lost images to them.

    Attributes:
        listing_rows: the first accepted row of each file.
    """

    def __init__(self, rows: JudgedRows) -> None:
        self._judged = rows
        self._rows = defaultdict[Path, dict[int, list[int]]](dict)  # by file and frame; frame 0 is the whole file
        self._listed = set[ImageRef]()
        self._excluded = defaultdict[int, dict[ImageRef, list[int]]](dict)  # by refusal: images, with their rows
        self.objectors = Objectors({}, [])
        self.listing_rows = dict[Path, int]()

    def add(self, row_number: int, target: RowTarget, frame_cell: str) -> None:
        """Add a refusal. It covers whole files, unless it names one file and a valid frame."""
        frame = int(frame_cell) if FRAME_NUMBER.fullmatch(frame_cell) and not target.is_group else 0
        for path in {path for path, _ in target.image_refs}:
            self._rows[path].setdefault(frame, []).append(row_number)

    def add_patients(self, patients: RefusingPatients) -> None:
        """Extend each objection to its patient's files."""
        for number, files in patients.files_by_objection().items():
            self.add(number, RowTarget([(file, 0) for file in files], is_group=True), "")
        if self._judged.objections:
            self.objectors = patients.find_objectors()

    def rows_against(self, record: ImageRecord) -> list[int]:
        """Return the row numbers of the refusals that cover a record's image, or a part of it."""
        rows_by_frame = self._rows.get(record.path, {})
        frames = (0, record.frame) if record.frame else rows_by_frame
        return [number for frame in frames for number in rows_by_frame.get(frame, ())]

    def apply(self, row_number: int, records: Iterable[ImageRecord]) -> list[ImageRecord]:
        """Return the records of an accepted row that no refusal covers, and remember the others for `report`."""
        kept = []
        for record in records:
            image = record.path, record.frame
            self._listed.add(image)
            self.listing_rows.setdefault(record.path, row_number)
            if refusing_rows := self.rows_against(record):
                objections = [number for number in refusing_rows if number in self._judged.objections]
                self._excluded[min(objections or refusing_rows)].setdefault(image, []).append(row_number)
            else:
                kept.append(record)
        return kept

    def report(self, location: str, add_note: AddNote, *, has_images_left: bool) -> None:
        """Tell what `apply` has excluded. Raise DataError if that is everything, or too much for one patient."""
        objections = self._excluded.keys() & self._judged.objections
        unanswered = self._excluded.keys() - objections
        self._require_plausible(location)
        notes = []
        if objections:
            notes.append(self._describe(objections, "the patient objects in another row"))
        if unanswered:
            text = self._describe(unanswered, f"another row has no answer in {self._columns(unanswered)}")
            notes.append(WarningNote(f"{text} Fill in the answer, or remove that row."))
        if notes and not has_images_left:
            raise DataError(
                f"{location} has no image left: {' '.join(notes).removesuffix('.')}",
                remedy="remove a failing row if it is outdated, or let each row name only its own files",
            )
        for note in notes:
            add_note(note)

    def _require_plausible(self, location: str) -> None:
        heirs = self._judged.heirs
        # Each objection, and each row that would have inherited its yes, stands for an image of its own.
        total = len(self._listed) + len(self._judged.objections) + sum(heirs.values())
        for number in sorted(self._judged.objections):
            count = len(self._excluded.get(number, ())) + heirs.get(number, 0)
            if count > MAX_OBJECTION_FRACTION * total:
                raise DataError(
                    f"{location}, row {number}: this objection would exclude {format_count(count, 'image')} of other "
                    "rows, over a fifth of all, so its patient ID may stand for many people",
                    remedy="give each patient an ID of their own; if it is one patient, answer no in all of their rows",
                )

    def _columns(self, numbers: Iterable[int]) -> str:
        return format_list(sorted({repr(self._judged.broken_rules[number].column) for number in numbers}))

    def _describe(self, numbers: set[int], reason: str) -> str:
        count = format_count(sum(len(self._excluded[number]) for number in numbers), "image")
        pairs = {(number, row) for number in numbers for rows in self._excluded[number].values() for row in rows}
        overrides = format_rows([f"row {number} overrides row {row}" for number, row in sorted(pairs)])
        return f"{count} excluded, because {reason}: {overrides}."


def collect_refusals(
    rows: JudgedRows, resolved: ResolvedRows, columns: Mapping[str, str], headers: Headers
) -> Refusals:
    """Limit each refusal to its study, day or frame. One that names only a patient covers that patient's rows.

    Args:
        resolved: the rows' images, before studies or dates have narrowed them. Its `refused` begin with the refusals.
        columns: maps each standard column to its name in the header.
    """
    refusals = Refusals(rows)
    accepted = rows.accepted
    refused = rows.refused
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
        refused, narrow_refusals_to_studies(resolved.refused[: len(refused)], studies, headers), strict=True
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
