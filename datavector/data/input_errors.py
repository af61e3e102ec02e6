"""Problems with manifest rows and with single files, each with its remedy. One error reports all of them.

Tests: tests/datavector/data/index/test_manifest.py, tests/datavector/data/checks/test_pixels.py.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from datavector.errors import DataErrorCode, UnreadableData
from datavector.utils.console import format_list
from datavector.utils.names import are_file_paths_shown, display_name

MAX_ROWS_IN_MESSAGE = 5


@dataclass(frozen=True)
class Problem:
    """Something that is wrong with the input, and how to fix it."""

    description: str
    remedy: str
    code: DataErrorCode = DataErrorCode.OTHER


class WarningNote(str):
    """A note from indexing the data that `datavector check` shows as a warning."""


class SkipNote(str):
    """A note on files that the data list, but that are no images to learn from: masks, scouts and previews."""


# A remedy: ask for a model that takes "measured" pixel values, such as Hounsfield units, instead of 8-bit images.
REQUEST_MEASURED_MODEL = (
    "ask the aggregator's operator for a base model of raw intensities; "
    "a check with --pixel-type raw --percentiles 1 99 previews its input"
)
LABEL_ONE_SIDE = (
    "use one row per image: `datavector check FOLDER --write-manifest images.csv` lists each file with its side; "
    "label or delete each row, and for a case-level model give each side its own value in a column study"
)
EMPTY_FILE_CELL = Problem(
    "no file is named",
    "name it, or remove the row; but keep a row that holds a patient's consent: it needs data.consent, no label, and "
    "a column patient (see data.columns)",
)
UNKNOWN_OBJECTOR = Problem(
    "a patient objects, but cannot be found, and may have other images",
    "name the patient in a column patient (see data.columns), or remove all of that patient's rows",
)
UNKNOWN_PATIENT = Problem(
    "the image has no patient ID, and may be of a patient who objects",
    "name the patient in a column patient (see data.columns), or remove the row",
)
EMPTY_ID_CELL = Problem("no patient or study is named", "name it, or remove the row")
FILE_NOT_FOUND = Problem(
    "the file does not exist",
    "check that its drive is mounted, or set data.root to the folder that the manifest's paths are relative to",
)
LIKELY_FOOTER_ROW = Problem(
    "the file does not exist, although those of all rows above do", "remove the row if it is a footer, such as a total"
)
ID_NOT_FOUND = Problem(
    "no DICOM file has this patient, study or accession number, and no folder has this name",
    "write it exactly as in the DICOM headers, including leading zeros, set data.root to the folder of the files, or "
    "list the images in a column file",
)
# Manifests often list more patients than were exported from the PACS (the hospital's image archive). Such rows are
# skipped with a note.
NOT_EXPORTED = Problem("its patient or study is not among the files", "remove the row")
EMPTY_FOLDER = Problem("the folder has no image", "name another folder, or remove the row")
FRAME_WITHOUT_FILE = Problem("a frame is given, but the name refers to several files", "name the file")
HIDDEN_ROW = Problem("hidden, by a filter or by hand", "save the visible rows as a new sheet, or unhide all rows")
ROUNDED_ID = Problem(
    "a spreadsheet has shortened the patient or study ID, so different IDs look the same",
    "import the IDs again from the original export, with the column formatted as text",
)
AMBIGUOUS_FILE_NAME = Problem(
    "several files have that name", "write the path relative to data.root, with the extension"
)
UNSUPPORTED_VOLUME = Problem(
    "the file is a volume (NIfTI), which this model does not support", "export the slices that show the finding"
)
NOT_AN_IMAGE = Problem("the file does not have an image extension", "name DICOM, JPEG, PNG or TIFF files")
MISSING_LABEL = Problem(
    "there is no label", "fill it in, or remove the row; '' = '' under [data.labels] skips all such rows"
)
NOT_ONE_HOT = Problem(
    "not exactly one class is marked with 1",
    "mark one, or use a column label instead; '*' = '' under [data.labels] skips all such rows; several findings "
    "per image need a multi-label base model",
)
INVALID_SPLIT = Problem("the split is unknown", "write train, val or test, or leave it empty")
INVALID_FRAME = Problem("the frame is not a positive integer", "number the file's frames from 1, or leave it empty")
CONFLICTING_STUDY_ROWS = Problem(
    "they contradict each other for one patient or study",
    f"correct the wrong row; if both are right, as for the left and the right side, {LABEL_ONE_SIDE}",
)
CONFLICTING_IMAGE_ROWS = Problem("they contradict each other for one image", "keep one of the rows")
NORMAL_WITH_FINDING = Problem(
    '"No Finding" or "normal" appears together with a finding',
    "correct one of them; 'No Finding' = '' or normal = '' in data.labels ignores it",
)


def invalid_mark_problem(column: str, value: str, valid_marks: str) -> Problem:
    """Create the problem for a label cell that is not 0, 1 or the like. Words are not quoted: they may be a name."""
    shown = value if re.fullmatch(r"[-+.,\d]{1,8}", value) else "a word"
    return Problem(
        f"the column {column!r} has {shown}, which is neither {valid_marks}",
        f"write {valid_marks.replace(' nor ', ' or ')}, or a column label",
    )


def leading_zeros_problem(file: str) -> Problem:
    """Create the problem for file names that lost their leading zeros. `file` is an existing file that has them."""
    return Problem(
        f"the file does not exist, but one with leading zeros does: is {file!r} meant?",
        "write the exact file names: a spreadsheet keeps leading zeros only in columns that are formatted as text",
    )


def some_files_missing_problem(missing_count: int, row_count: int) -> Problem:
    return Problem(
        f"the file does not exist ({missing_count:,} of {row_count:,} files)",
        "check that its drive is mounted, export the missing files, or remove their rows",
    )


def format_rows(rows: Sequence[str]) -> str:
    """List the first few rows, or all of them for a user who has asked for file names."""
    return format_list(rows, len(rows) if are_file_paths_shown() else MAX_ROWS_IN_MESSAGE)


def raise_row_problems(location: str, problems: Mapping[Problem, Sequence[int]]) -> None:
    """Raise one UnreadableData for all problems of a manifest, if there are any.

    Args:
        location: the manifest's name for the message.
        problems: the row numbers at which each problem occurs.
    """
    if not problems:
        return
    descriptions = []
    for problem, row_numbers in problems.items():
        numbers = [str(number) for number in dict.fromkeys(row_numbers)]
        noun = "rows" if len(numbers) > 1 else "row"
        descriptions.append(f"{noun} {format_rows(numbers)}: {problem.description}")
    remedies = [problem.remedy for problem in problems]
    if not are_file_paths_shown() and any(len({*numbers}) > MAX_ROWS_IN_MESSAGE for numbers in problems.values()):
        remedies.append("`datavector check --show-filenames` lists all these rows")
    raise UnreadableData(f"{location}, {'; '.join(descriptions)}", remedy="; ".join(remedies))


def check_frame_number(frame_count: int, frame: int) -> Problem | None:
    """Return a problem if the requested frame does not exist, or if a multi-frame file is used without a frame number.

    Args:
        frame_count: the number of frames in the file.
        frame: the requested frame, starting at 1; 0 if none was requested.
    """
    if frame > frame_count:
        return Problem(
            f"has no frame {frame}: it holds {frame_count}", "correct the frame number", DataErrorCode.NO_SUCH_FRAME
        )
    if not frame and frame_count > 1:
        return Problem(
            f"holds {frame_count} frames, and the labelled one is not specified",
            "specify it in a manifest's column frame (1 is the first; `datavector check --write-manifest` writes "
            "such a manifest), or export single images",
            DataErrorCode.FRAME_REQUIRED,
        )
    return None


def file_error(path: Path, code: DataErrorCode, problem: str, *, remedy: str) -> UnreadableData:
    """Create the error about one file. `problem` follows the file name, as in "has a damaged header"."""
    return UnreadableData(problem, remedy=remedy, code=code, file=path, file_name=display_name(path))


def raise_file_problems(path: Path, *candidates: Problem | None) -> None:
    """Raise UnreadableData with all problems of a file, if there are any. Its code is that of the first."""
    problems = [problem for problem in candidates if problem]
    if problems:
        description = "; it ".join(problem.description for problem in problems)
        remedy = "; ".join(problem.remedy for problem in problems)
        raise file_error(path, problems[0].code, description, remedy=remedy)


class DecodeFailure(NamedTuple):
    """A file with an image that could not be decoded.

    Attributes:
        reason: the problem and remedy, worded to follow the file name, as in "has a damaged header; replace it".
    """

    path: Path
    reason: str
    code: DataErrorCode = DataErrorCode.OTHER

    @classmethod
    def from_error(cls, path: Path, error: UnreadableData) -> DecodeFailure:
        return cls(path, f"{error.problem}; {error.remedy}", error.code)

    def __str__(self) -> str:
        return f"{display_name(self.path)} {self.reason}"
