"""Decode many images at the network's input size, on all CPU cores and within a limit on memory.

Tests: tests/datavector/data/test_decoded_cache.py.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from threading import Condition
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import Input
from datavector.data.decode import MAX_IMAGE_PIXELS
from datavector.data.input_errors import DecodeFailure
from datavector.data.preprocess import read_pixels
from datavector.data.records import ImageRef
from datavector.errors import UnreadableData
from datavector.utils.console import ProgressCallback
from datavector.utils.cpu_memory import available_cores

if TYPE_CHECKING:
    import torch

DECODE_BATCH_SIZE = 256  # images in memory at once while a file is written

Failures = list[tuple[int, DecodeFailure]]
"""The indices of the images that failed to decode, with the reasons."""


def decode_all(
    image_refs: Sequence[ImageRef], input: Input, scratch: Path | None, progress: ProgressCallback | None
) -> tuple[torch.Tensor, Failures]:
    """Decode images in order, skipping those that fail.

    Args:
        scratch: a folder on whose disk the pixels stay while they are in use; None for memory.
        progress: called with the number of finished images and the total.
    Returns:
        The images, and the failures. Images are uint8, shape (images, 3, size, size), RGB.
    """
    import torch  # `datavector check` uses the rest of this module, and the import takes seconds

    from datavector.data.mapped_tensor import stack_on_disk

    shape = (3, input.size, input.size)
    failures: Failures = []

    def readable_images() -> Iterator[NDArray[np.uint8]]:
        for index, image in enumerate(iter_decoded(image_refs, input)):
            if progress:
                progress(index + 1, len(image_refs))
            if isinstance(image, UnreadableData):
                failures.append((index, DecodeFailure.from_error(image_refs[index][0], image)))
            else:
                yield image

    if scratch:
        return stack_on_disk(readable_images(), shape, scratch), failures
    images = torch.empty((len(image_refs), *shape), dtype=torch.uint8)
    for position, image in enumerate(readable_images()):
        images[position] = torch.from_numpy(image)
    return images[: len(image_refs) - len(failures)], failures


def iter_decoded(image_refs: Sequence[ImageRef], input: Input) -> Iterator[NDArray[np.uint8] | UnreadableData]:
    """Yield each image's pixels, shape (3, size, size), or its error. At most MAX_IMAGE_PIXELS are decoded at once."""
    budget = _PixelBudget(MAX_IMAGE_PIXELS)

    def load(file_refs: Sequence[ImageRef]) -> list[NDArray[np.uint8] | UnreadableData]:
        with budget.reservation() as reserve:
            return [*read_pixels(file_refs, input, reserve=reserve)]

    pending = iter(image_refs)
    with ThreadPoolExecutor(available_cores()) as pool:
        while batch := list(islice(pending, DECODE_BATCH_SIZE)):
            refs_by_file = defaultdict[Path, list[ImageRef]](list)  # a file is opened once for all its frames
            for image_ref in batch:
                refs_by_file[image_ref[0]].append(image_ref)
            results = dict(zip(refs_by_file, map(iter, pool.map(load, refs_by_file.values())), strict=True))
            yield from (next(results[path]) for path, _ in batch)


class _PixelBudget:
    """A counting semaphore that limits the total number of pixels that decoder threads hold in memory."""

    def __init__(self, pixel_count: int) -> None:
        self._free = pixel_count
        self._changed = Condition()

    @contextmanager
    def reservation(self) -> Iterator[Callable[[int], None]]:
        """Yield a function that blocks until a number of pixels is free, and holds them until the context ends.

        Each call first releases the previous reservation, so threads cannot deadlock.
        """
        reserved = 0

        def reserve(pixel_count: int) -> None:
            nonlocal reserved
            with self._changed:
                self._free += reserved
                reserved = 0
                self._changed.notify_all()
                self._changed.wait_for(lambda: pixel_count <= self._free)
                self._free -= pixel_count
                reserved = pixel_count

        try:
            yield reserve
        finally:
            with self._changed:
                self._free += reserved
                self._changed.notify_all()
