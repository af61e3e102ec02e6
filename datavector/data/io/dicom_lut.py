"""DICOM lookup tables (LUTs): palettes, modality LUTs and VOI LUTs.

pydicom's functions are not used, because they compute indices in the dtype of the entries: with 8-bit entries, the
indices wrap around at 256.

A palette maps stored values to colours, a modality LUT to physical units, and a VOI (values of interest) LUT to grey
levels for display. Section numbers such as C.11.1.1 refer to part 3 of the DICOM standard.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True)
class LookupTable:
    """A callable lookup table.

    Attributes:
        entries: the outputs for the inputs `first`, `first + 1` and so on. Inputs outside this range are clamped.
        first: the first input value that is mapped.
        bits: the declared bit depth of the entries.
    """

    entries: NDArray[np.uint16]
    first: int
    bits: int

    @property
    def used_bits(self) -> int:
        """The effective bit depth: `bits`, unless the entries exceed it or stay below a quarter of its range."""
        needed = int(self.entries.max()).bit_length()
        return self.bits if 0 <= self.bits - needed <= 1 else max(needed, 8)

    def __call__(self, values: NDArray[Any]) -> NDArray[np.uint16]:
        indices = np.clip(values, self.first, self.first + len(self.entries) - 1).astype(np.int32) - self.first
        mapped: NDArray[np.uint16] = self.entries[indices]
        return mapped


def parse_lookup_table(
    descriptor: Sequence[int], content: bytes | int | Sequence[int], *, signed: bool, big_endian: bool
) -> LookupTable:
    """Parse a lookup table from its descriptor and data elements (C.11.1.1, C.7.6.3.1.5).

    Args:
        descriptor: the number of entries (0 means 65,536), the first mapped input value, and the bits per entry.
        content: 16-bit words, each holding one 16-bit entry or two 8-bit entries.
        signed: whether input values, and therefore the first mapped value, can be negative.
    """
    # The descriptor may have been parsed as signed. Read it as unsigned here; `first` gets its sign back below.
    count, first, bits = (int(number) & 0xFFFF for number in descriptor)
    count = count or 1 << 16
    if isinstance(content, bytes):
        words = np.frombuffer(content + b"\0" * (len(content) % 2), dtype=">u2" if big_endian else "<u2")
    else:
        words = np.atleast_1d(np.asarray(content)).astype(np.uint16)
    # Fewer words than entries means that each word holds two 8-bit entries.
    entries = (words if len(words) >= count else words.astype("<u2").view(np.uint8))[:count].astype(np.uint16)
    if len(entries) < count:
        raise ValueError("a lookup table is too short")
    if bits <= 8 and entries.max() > 255:  # the descriptor gives the display's bit depth instead
        bits = 16
    if signed and first >= 1 << 15:
        first -= 1 << 16
    return LookupTable(entries, first, bits)
