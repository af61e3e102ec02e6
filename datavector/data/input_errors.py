"""Faults of a table's lines and of single files, each with its remedy. One error names all of them."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from datavector.errors import DataErrorCode, UnreadableData
from datavector.utils.console import format_list
from datavector.utils.names import called


@dataclass(frozen=True)
class Problem:
    """A fault, and its remedy."""

    what: str
    remedy: str
    code: DataErrorCode = DataErrorCode.OTHER


class Caution(str):
    """A note on reading the data that `datavector check` shows as a warning."""


ASK_FOR_MEASURED = (
    "ask the site for a base model of measured values; "
    "a check with --values measured --percentiles 1 99 shows what that would see"
)
NO_FILE = Problem("no file is named", "name it, or remove the line")
NO_NAME = Problem("no patient or study is named", "name it, or remove the line")
NOT_THERE = Problem(
    "the file is not there",
    "see whether its drive is mounted, or set data.root to the folder in which the table's paths begin here",
)
SUM = Problem(
    "the file is not there, while those of all lines above are", "remove the line if it is none, as a sum below a table"
)
NOBODY = Problem(
    "no DICOM file has this patient, study or accession number, and no folder this name",
    "write it as the headers have it, with its zeros at the beginning, set data.root to the folder of the files, or "
    "name images in a column file",
)
ABSENT = Problem("its patient or study is not among the files", "remove the line")  # lists are often longer
NO_PICTURE = Problem("the folder has no image", "name another, or remove the line")
FRAME_OF_MANY = Problem("a frame is given of a name that stands for several files", "name the file")
HIDDEN = Problem("hidden, by a filter or by hand", "save what you see as a new sheet, or show all lines")
SHORTENED = Problem(
    "a spreadsheet has shortened the number of the patient or study, so that several look like one",
    "take the numbers from the table before it, with the column formatted as text",
)
AMBIGUOUS = Problem("several files have that name", "write the path from data.root on, and the extension")
VOLUME = Problem("the file is a volume (NIfTI), which is not read", "export the slices that show the finding")
NO_IMAGE = Problem("the file is no image by its extension", "name DICOM, JPEG, PNG or TIFF files")
NO_LABEL = Problem(
    "there is no label", "fill it in, or remove the line; '' = '' below [data.labels] leaves out all of them"
)
NO_CLASS = Problem(
    "not exactly one class is marked with 1",
    "mark one, or write a column label instead; '*' = '' below [data.labels] leaves out all of them; several findings "
    "an image need a base model that has several labels",
)
NO_SPLIT = Problem("the split is unknown", "write train, val or test, or leave it empty")
NO_FRAME = Problem("the frame is no number from 1 on", "count the pictures of the file, or leave it empty")
TORN = Problem(
    "an earlier line says something else of this patient or study",
    "keep one of the lines, or name images in a column file",
)
CONTRADICTION = Problem("an earlier line says something else of this image", "keep one of the lines")
BESIDE = Problem(
    '"No Finding" or "normal" stands beside a finding',
    "correct one of them; 'No Finding' = '' or normal = '' in data.labels ignores it",
)


def unmarked(column: str, value: str, marks: str) -> Problem:
    """The problem of a value that is none of the `marks`. Words are not shown, because they may name a patient."""
    shown = value if re.fullmatch(r"[-+.,\d]{1,8}", value) else "a word"
    return Problem(
        f"the column {column!r} has {shown}, which is neither {marks}",
        f"write {marks.replace(' nor ', ' or ')}, or a column label",
    )


def zeros_lost(file: str) -> Problem:
    """The problem of names that lack the zeros with which those of files begin, such as `file`."""
    return Problem(
        f"the file is not there, but one that begins with zeros: is {file!r} meant?",
        "write the names as the files have them: a spreadsheet keeps zeros in columns that are formatted as text",
    )


def refuse_lines(where: str, problems: Mapping[Problem, Sequence[int]]) -> None:
    """Raises UnreadableData if lines of a table have problems.

    Args:
        problems: the lines of each.
    """
    if problems:
        told = (
            f"line{'s' * (len({*found}) > 1)} {format_list(list(map(str, dict.fromkeys(found))))}: {problem.what}"
            for problem, found in problems.items()
        )
        raise UnreadableData(f"{where}, {'; '.join(told)}", remedy="; ".join(problem.remedy for problem in problems))


def wrong_frame(frames: int, frame: int) -> Problem | None:
    """The problem if a record names a picture that the file lacks, or names none although there are several.

    Args:
        frames: pictures in the file.
        frame: the one that the record names, from 1; 0 if it names none.
    """
    if frame > frames:
        return Problem(f"has no picture {frame}: it holds {frames}", "correct its frame", DataErrorCode.NO_SUCH_FRAME)
    if not frame and frames > 1:
        return Problem(
            f"holds {frames} pictures, and nothing says which one has the label",
            "name it in a column frame of a table (1 is the first; `datavector check --list` writes such a table), or "
            "export single pictures",
            DataErrorCode.FRAME_REQUIRED,
        )
    return None


def file_error(path: Path, code: DataErrorCode, problem: str, *, remedy: str) -> UnreadableData:
    """Create the error about one file. `problem` is a predicate, such as "has a damaged header"."""
    return UnreadableData(problem, remedy=remedy, code=code, file=path, file_name=called(path))


def refuse_file(path: Path, *candidates: Problem | None) -> None:
    """Raise UnreadableData with all problems of a file, if there are any. Its code is that of the first."""
    problems = [problem for problem in candidates if problem]
    if problems:
        description = "; it ".join(problem.what for problem in problems)
        remedy = "; ".join(problem.remedy for problem in problems)
        raise file_error(path, problems[0].code, description, remedy=remedy)


class DecodeFailure(NamedTuple):
    """A file with an image that could not be decoded.

    Attributes:
        reason: the problem and its remedy, as a predicate that does not name the file.
    """

    path: Path
    reason: str
    code: DataErrorCode = DataErrorCode.OTHER

    @classmethod
    def from_error(cls, path: Path, error: UnreadableData) -> DecodeFailure:
        return cls(path, f"{error.problem}; {error.remedy}", error.code)

    def __str__(self) -> str:
        return f"{called(self.path)} {self.reason}"
