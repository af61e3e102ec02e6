"""The memory that requests share. Large ones wait for it, and one that could never have enough is refused."""

from __future__ import annotations

import asyncio
import ctypes
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import ParamSpec, TypeVar

from datavector.artifacts.base_model import Input
from datavector.errors import UnreadableData
from datavector.utils.cpu_memory import available_memory

MEBIBYTE = 2**20
OWN = 512 * MEBIBYTE  # for the program, its models, and requests that arrive
TOGETHER = 32  # images that a model answers at once
PIXELS_TOGETHER = 2**24  # that those may have, their margins included
LAYERS = 200  # bytes that a network's layers take for each pixel that it sees; OWN has them for TOGETHER images
DECODED = 12  # bytes that decoding takes for each pixel of a picture
M_MMAP_THRESHOLD, LARGE_BLOCK = -3, 8 * MEBIBYTE  # Pillow's blocks have 16 MiB
P = ParamSpec("P")
T = TypeVar("T")


def how_many_together(height: int, width: int, input: Input) -> int:
    """The number of images of one size that a model answers at once."""
    return max(1, min(TOGETHER, PIXELS_TOGETHER // _with_margins(height, width, input)))


def needed_for(images: int, height: int, width: int, input: Input, *, one_case: bool = False) -> int:
    """Bytes that images of one size take until they are answered.

    A model turns images into three numbers of 4 bytes a pixel, and once more when it has added the margins.

    Args:
        one_case: True if the images are one case, which is answered as a whole.
    """
    pixels = height * width
    together = images if one_case else min(images, how_many_together(height, width, input))
    layers = LAYERS * max(0, together - TOGETHER) * input.size**2
    return 4 * images * pixels + 12 * together * (pixels + _with_margins(height, width, input)) + layers


def _with_margins(height: int, width: int, input: Input) -> int:
    """The pixels of an image once it is as the model wants it: some models add margins that make it square."""
    return max(height, width) ** 2 if input.fit == "pad" else height * width


def give_back_at_once() -> None:
    """Makes glibc give large blocks back to the system when they are freed. Other C libraries do so."""
    with suppress(AttributeError):
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, LARGE_BLOCK)


async def in_thread(function: Callable[P, T], *arguments: P.args, **named: P.kwargs) -> T:
    """The result of a function that runs in a thread.

    If this is cancelled, the function ends first, so that nobody else gets its memory before.
    """
    work = asyncio.ensure_future(asyncio.to_thread(function, *arguments, **named))
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        await asyncio.wait((work,))
        raise


class Memory:
    """Memory that is lent to requests, in the order in which they ask."""

    def __init__(self, size: int | None = None) -> None:
        available = available_memory()
        self._size = size or max(available - OWN, available // 4)
        self._free = self._size
        self._turn = asyncio.Lock()
        self._returned = asyncio.Event()

    @asynccontextmanager
    async def lend(self, size: int) -> AsyncIterator[None]:
        """Waits until `size` bytes are free, and keeps them for the block. Who has some must not ask for more.

        Raises:
            UnreadableData: there will never be so many.
        """
        if size > self._size:
            raise UnreadableData(
                f"this needs {size / 2**30:.1f} GiB of memory, and the server has {self._size / 2**30:.1f} GiB for it",
                remedy="send smaller images, or fewer, or give the server more memory",
            )
        async with self._turn:
            while size > self._free:
                self._returned.clear()
                await self._returned.wait()
            self._free -= size
        try:
            yield
        finally:
            self._free += size
            self._returned.set()
