"""From an image file to the pixels that the network sees. This is the one definition of preprocessing.

Training, the agent's evaluation and every prediction on a file call `read_pixels`, so a file has one score on all
routes. The steps are in `decode` and `io.resize`. Their result must stay the same, byte for byte: it is in agents'
caches and checkpoints, and the thresholds of released models were chosen on it.

A release's graph has a port of these steps, `ServedNetwork` in `datavector.base_creation.trace_base_model`, for clients
that send tensors. The port does not round, and it always gets a JPEG at its full size.

Tests: tests/datavector/data/test_decoded_cache.py, tests/datavector/apps/pacs/test_one_score.py.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import Input
from datavector.data.decode import ReserveMemory, read_images
from datavector.data.io.resize import to_network_input
from datavector.data.records import ImageRef
from datavector.errors import UnreadableData

MIN_JPEG_OVERSAMPLING = 4  # a large JPEG is downscaled while decoding, to no less than this times the input size


def read_pixels(
    image_refs: Sequence[ImageRef], input: Input, *, reserve: ReserveMemory = lambda _: None
) -> Iterator[NDArray[np.uint8] | UnreadableData]:
    """Yield each image's pixels, shape (3, size, size), or its error. Only one image at a time has its full size."""
    for image in read_images(image_refs, input, reserve=reserve, min_side=MIN_JPEG_OVERSAMPLING * input.size):
        yield image if isinstance(image, UnreadableData) else to_network_input(image, input)


def read_image_pixels(path: Path, frame: int, input: Input) -> NDArray[np.uint8]:
    """Return the result of `read_pixels` for one image, or raise its UnreadableData."""
    (pixels,) = read_pixels([(path, frame)], input)
    if isinstance(pixels, UnreadableData):
        raise pixels
    return pixels
