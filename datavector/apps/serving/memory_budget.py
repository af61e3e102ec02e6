"""The memory budget that requests share. A request waits for its share, and is rejected if it can never fit."""

import asyncio
import ctypes
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from datavector.artifacts.base_model import Input
from datavector.errors import UnreadableData
from datavector.utils.cpu_memory import available_memory

MEBIBYTE = 2**20
RESERVED_BYTES = 512 * MEBIBYTE  # for the process, its models, and uploads in progress
MAX_BATCH_SIZE = 32  # images
MAX_BATCH_PIXELS = 2**24  # of all images of a batch, including padding
ACTIVATION_BYTES_PER_PIXEL = 200  # of the resized input
RESERVED_INPUT_SIZE = 128  # RESERVED_BYTES covers the activations of MAX_BATCH_SIZE inputs of this side
DECODE_BYTES_PER_PIXEL = 12  # estimated peak while an image file is decoded
M_MMAP_THRESHOLD = -3  # the number of this `mallopt` parameter in glibc's malloc.h
LARGE_BLOCK = 8 * MEBIBYTE  # allocations of this size or more use mmap; that includes Pillow's 16 MiB blocks


def max_batch_size(height: int, width: int, input: Input) -> int:
    """Return the largest batch size for images of this size. A DICOM file without an image has no pixels."""
    return max(1, min(MAX_BATCH_SIZE, MAX_BATCH_PIXELS // max(1, _padded_pixels(height, width, input))))


def estimate_bytes(image_count: int, height: int, width: int, input: Input, *, is_case: bool = False) -> int:
    """Estimate the peak bytes of running inference on images of one size.

    The input takes up to 4 bytes per pixel. The ONNX graph converts each pixel of a batch to three float32 values (12
    bytes), and copies them once more when it pads.

    Args:
        is_case: the images get one joint prediction (they are a case), and so cannot be split into batches.
    """
    pixels = height * width
    batch_size = image_count if is_case else min(image_count, max_batch_size(height, width, input))
    reserved_pixels = min(batch_size, MAX_BATCH_SIZE) * min(input.size, RESERVED_INPUT_SIZE) ** 2
    activations = ACTIVATION_BYTES_PER_PIXEL * (batch_size * input.size**2 - reserved_pixels)
    return 4 * image_count * pixels + 12 * batch_size * (pixels + _padded_pixels(height, width, input)) + activations


def _padded_pixels(height: int, width: int, input: Input) -> int:
    """Return the number of pixels after padding, for models that pad images to a square."""
    return max(height, width) ** 2 if input.fit == "pad" else height * width


def release_freed_memory_early() -> None:
    """Make glibc return large blocks to the system as soon as they are freed, as other C libraries do."""
    with suppress(AttributeError):  # other C libraries may have no `mallopt`
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, LARGE_BLOCK)


async def in_thread[**P, T](function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
    """Run a function in a thread.

    If the caller is cancelled, wait for the function anyway, so that its memory is not handed out while still in use.
    """
    task = asyncio.ensure_future(asyncio.to_thread(function, *arguments, **keywords))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait((task,))
        raise


class MemoryBudget:
    """A number of bytes that requests reserve, first come, first served.

    By default it is the available memory minus RESERVED_BYTES, but at least a quarter of the available memory.
    """

    def __init__(self, size: int | None = None) -> None:
        available = available_memory()
        self._size = size or max(available - RESERVED_BYTES, available // 4)
        self._free = self._size
        self._queue_lock = asyncio.Lock()
        self._returned = asyncio.Event()

    @asynccontextmanager
    async def reserve(self, size: int) -> AsyncIterator[None]:
        """Wait until `size` bytes are free, and hold them for the block. Nested reservations can deadlock.

        Raises:
            UnreadableData: `size` exceeds the whole budget.
        """
        if size > self._size:
            raise UnreadableData(
                f"this needs {size / 2**30:.1f} GiB of memory, and the server has {self._size / 2**30:.1f} GiB for it",
                remedy="send smaller images, or fewer, or give the server more memory",
            )
        async with self._queue_lock:
            while size > self._free:
                self._returned.clear()
                await self._returned.wait()
            self._free -= size
        try:
            yield
        finally:
            self._free += size
            self._returned.set()
