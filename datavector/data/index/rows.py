"""The index's result: every row of a manifest, and every file of an image folder, with the reason if it is left out.

A row of a table that names a folder, a study or a patient gives one `IndexRow` for each of its images. Each rule of the
index only fills in reasons. The first one stays, but an objection overrides it. Whoever needs to know more than the
images in use, such as the consent report or `datavector patient show`, filters these rows.
"""

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from datavector.data.records import ImageRecord, ImageRef

NO_FILE: Final = Path()


class Consent(StrEnum):
    """What a row's own cell says for `data.consent`. An empty cell is no yes, even where it allows the use."""

    YES = "yes"
    OBJECTS = "objects"
    EMPTY = "empty"


class Reason(StrEnum):
    """Why a row is left out."""

    OBJECTION = "its patient objects"
    COPY = "its patient has the same image as a patient who objects"
    NO_ANSWER = "its consent is not answered"
    NOT_SELECTED = "it is not selected"
    NO_IMAGE = "its row names no image that exists"
    NOT_NAMED = "no row names its day"
    NO_LABEL = "data.labels leaves out its label"
    NO_FINDING = "none of its findings is known"
    NOT_DIAGNOSTIC = "it is not diagnostic"
    NOT_IN_CASE = "it is not among the images that are chosen for its case"


@dataclass(slots=True)
class IndexRow:
    """One image as one row lists it.

    Attributes:
        record: the image, with its patient. Its path is NO_FILE if the row names no image that exists, as in a list of
            opt-outs. A row that is left out need not have a valid label, so it may have the table's cell instead.
        number: the row's number in the table; 0 in an image folder.
        answers: by each column of `data.consent`.
        lost_file: what the row names, if that does not exist; otherwise NO_FILE.
        reason: None if the image is used.
        detail: the reason more exactly, such as the row and the cell that fail. It may quote a cell.
        cause: the number of the row whose objection or missing answer has reached this one; otherwise 0.
        keys: those of the patient's ID (see `patient_identity`). If anybody objects, a row without an ID in the table
            has those of every ID that it may mean.
    """

    record: ImageRecord
    number: int = 0
    answers: Mapping[str, Consent] = field(default_factory=dict)
    lost_file: Path = NO_FILE
    reason: Reason | None = None
    detail: str = ""
    cause: int = 0
    keys: Set[str] = frozenset()

    @property
    def consent(self) -> Consent:
        """All answers in one: an objection if any objects, and yes if all are."""
        if Consent.OBJECTS in self.answers.values():
            return Consent.OBJECTS
        return Consent.YES if {*self.answers.values()} == {Consent.YES} else Consent.EMPTY

    @property
    def has_image(self) -> bool:
        return self.record.path != NO_FILE

    @property
    def image_ref(self) -> ImageRef:
        return self.record.path, self.record.frame

    @property
    def file(self) -> Path:
        """The image's file, even if it is gone."""
        return self.record.path if self.has_image else self.lost_file

    @property
    def explanation(self) -> str:
        """Why the row is left out, for people."""
        return self.detail or self.reason or ""

    def change(self, **fields: Any) -> None:
        """Change fields of the record."""
        if any(getattr(self.record, name) != value for name, value in fields.items()):
            self.record = replace(self.record, **fields)

    def leave_out(self, reason: Reason, detail: str = "", cause: int = 0) -> None:
        if self.reason is None:
            self.reason, self.detail, self.cause = reason, detail, cause


def in_use(rows: Iterable[IndexRow]) -> list[IndexRow]:
    return [row for row in rows if row.reason is None]
