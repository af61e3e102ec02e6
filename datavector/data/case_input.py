"""A case as the graph of a release takes it: the pictures of one study, reduced."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data.decode import read_pictures
from datavector.data.io.resize import reduced, see, unsee
from datavector.data.notes import Note
from datavector.data.records import Picture
from datavector.errors import UnreadableData
from datavector.utils.console import format_count


class Case(NamedTuple):
    """The pictures of a case.

    Attributes:
        images: all pictures, reduced, as the model's graph takes them.
        seen: the same for people: uint8, shape (pictures, 3, size, size).
        pictures: the file of each, and its number there.
        left_out: notes (strings) on pictures that are not among them.
    """

    images: NDArray[Any]
    seen: NDArray[np.uint8]
    pictures: Sequence[Picture]
    left_out: Sequence[Note]


def see_case(found: Sequence[Picture], left_out: Sequence[Note], input: Input) -> Case:
    """Reads the pictures of a case. Only one at a time lies in memory in its full size.

    Raises:
        UnreadableData: none can be read.
    """
    seen = list[NDArray[np.uint8]]()
    pictures = list[Picture]()
    errors = list[UnreadableData]()
    values = list[FloatArray]()  # where the graph takes percentiles of them
    for picture, image in zip(found, read_pictures(found, input), strict=True):
        if isinstance(image, UnreadableData):
            errors.append(image)
            continue
        if input.percentiles and not isinstance(image, Image.Image):
            values.append(reduced(image.copy(), input, values[0].shape if values else None))  # `see` overwrites them
        seen.append(see(image, input))
        pictures.append(picture)
    if not seen:
        raise errors[0]
    if errors:
        left_out = [*left_out, _note_unreadable(errors)]
    squares = np.stack(seen)
    return Case(np.stack(values) if values else unsee(squares, input), squares, pictures, left_out)


def _note_unreadable(errors: Sequence[UnreadableData]) -> Note:
    """Create the note on images that could not be decoded. Its detail has the first error."""
    subject = f"{format_count(len(errors), 'picture')} left out"
    error = errors[0]
    cause: list[str | Path] = [error.file, f" {error.problem}"] if error.file else [error.message]
    return Note(f"{subject}.", detail=[f"{subject}, the first because ", *cause, f"; {error.remedy}."])
