"""The index's result: every row of a manifest, and every file of an image folder, with the reason if it is left out.

A row of a table that names a folder, a study or a patient gives one `IndexRow` for each of its images. Each rule of the
index only fills in reasons, and the first reason stays. Whoever needs to know more than the images in use, such as the
consent report or `datavector patient show`, filters these rows.
"""

from collections.abc import Iterable, Set
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from datavector.data.records import ImageRecord

NO_FILE: Final = Path()


class Consent(StrEnum):
    """What a row's own cells say for `data.consent`. Without that setting, all are empty."""

    YES = "yes"
    OBJECTS = "objects"
    EMPTY = "empty"


class Reason(StrEnum):
    """Why a row is left out."""

    OBJECTION = "its patient objects"
    COPY = "it is a copy of an image of a patient who objects"
    NO_ANSWER = "its consent is not answered"
    NOT_SELECTED = "it is not selected"
    NO_IMAGE = "its row names no image that exists"
    NOT_NAMED = "no row names its study or its day"
    NO_LABEL = "data.labels leaves out its label"
    NO_FINDING = "none of its findings is known"
    NOT_DIAGNOSTIC = "it is not diagnostic"
    NOT_IN_CASE = "it is not among the images that are chosen for its case"


@dataclass(slots=True)
class IndexRow:
    """One image as one row lists it.

    Attributes:
        record: the image, with its patient. Its path is NO_FILE if the row names no image that exists, as in a list of
            opt-outs. The labels of a row that is left out may be empty, since it need not have valid ones.
        number: the row's number in the table; 0 in an image folder.
        keys: those of the patient's ID (see `patient_identity`); for an objection, of every ID that it may mean.
        reason: None if the image is used.
        detail: the reason more exactly, such as the row and the cell that fail. It may quote a cell.
        cause: the number of the row whose objection or missing answer is the reason; otherwise 0.
    """

    record: ImageRecord
    number: int = 0
    consent: Consent = Consent.EMPTY
    keys: Set[str] = frozenset()
    reason: Reason | None = None
    detail: str = ""
    cause: int = 0

    @property
    def has_image(self) -> bool:
        return self.record.path != NO_FILE

    @property
    def explanation(self) -> str:
        """Why the row is left out, for people."""
        return self.detail or self.reason or ""

    def leave_out(self, reason: Reason, detail: str = "", cause: int = 0) -> None:
        if self.reason is None:
            self.reason, self.detail, self.cause = reason, detail, cause


def in_use(rows: Iterable[IndexRow]) -> list[IndexRow]:
    return [row for row in rows if row.reason is None]
