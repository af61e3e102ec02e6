"""A warning about the input of a prediction."""

from typing import TypedDict

from datavector.utils.console import format_count

MISSING_SLICES = "missing_slices"
UNREADABLE_IMAGES = "unreadable_images"
PARTIAL_STUDY_CODES = (MISSING_SLICES, UNREADABLE_IMAGES)


class InputWarning(TypedDict):
    """A reason to distrust a result.

    Attributes:
        code: for programs, such as "scout". Never rename one.
        message: for people. It names no file.
    """

    code: str
    message: str


def warn_of_unreadable(count: int) -> list[InputWarning]:
    """Return the warning for a study with so many unreadable images, if there are any."""
    message = f"Partial study: {format_count(count, 'image')} could not be read."
    return [InputWarning(code=UNREADABLE_IMAGES, message=message)] if count else []
