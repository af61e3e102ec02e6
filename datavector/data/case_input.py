"""Load the images of one study as the input of a released case-level model.

Tests: tests/datavector/apps/serving/test_cases.py.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data.decode import read_images
from datavector.data.io.resize import BILINEAR, to_graph_input
from datavector.data.notes import Note
from datavector.data.preprocess import read_pixels
from datavector.data.records import ImageRef
from datavector.errors import UnreadableData
from datavector.utils.console import format_count

MAX_OVERSAMPLING = 4  # images larger than this multiple of the input size add no detail for the network


class Case(NamedTuple):
    """The decoded images of a case. The field names are a released interface.

    Attributes:
        images: all images as one input of the ONNX graph, for clients that run it themselves; see `to_graph_input`.
        seen: the same images as the network sees them: uint8, shape (images, 3, size, size).
        pictures: the file and frame number of each image.
        left_out: notes (strings) on the images that were skipped.
    """

    images: NDArray[Any]
    seen: NDArray[np.uint8]
    pictures: Sequence[ImageRef]
    left_out: Sequence[Note]


def load_case(image_refs: Sequence[ImageRef], notes: Sequence[Note], input: Input) -> Case:
    """Decode the images of a case, holding only one at a time in memory at full resolution.

    Raises:
        UnreadableData: none of the images can be decoded.
    """
    network_inputs = list[NDArray[np.uint8]]()
    decoded_refs = list[ImageRef]()
    errors = list[UnreadableData]()
    for image_ref, pixels in zip(image_refs, read_pixels(image_refs, input), strict=True):
        if isinstance(pixels, UnreadableData):
            errors.append(pixels)
        else:
            network_inputs.append(pixels)
            decoded_refs.append(image_ref)
    if not network_inputs:
        raise errors[0]
    if errors:
        notes = [*notes, _note_unreadable(errors)]
    batch = np.stack(network_inputs)
    return Case(to_graph_input(batch, input), batch, decoded_refs, notes)


def with_own_values(case: Case, input: Input) -> Case:
    """Give a percentile model's batch the images' measured values, if all have one shape.

    The graph windows any batch by its percentiles, so it would window that of `to_graph_input` a second time.
    """
    if not input.percentiles or input.fit == "crop":
        return case
    images = []
    for values in read_images(case.pictures, input):
        if not isinstance(values, np.ndarray):  # the file has changed since it was read
            return case
        scale = min(1.0, MAX_OVERSAMPLING * input.size / max(values.shape))
        height, width = (max(1, round(side * scale)) for side in values.shape)
        images.append(np.asarray(Image.fromarray(values).resize((width, height), BILINEAR)))
    return case._replace(images=np.stack(images)) if len({image.shape for image in images}) == 1 else case


def _note_unreadable(errors: Sequence[UnreadableData]) -> Note:
    """Create the note on images that could not be decoded. Its detail has the first error."""
    subject = f"{format_count(len(errors), 'image')} left out"
    error = errors[0]
    cause: list[str | Path] = [error.file, f" {error.problem}"] if error.file else [error.message]
    return Note(f"{subject}.", detail=[f"{subject}, the first because ", *cause, f"; {error.remedy}."])
