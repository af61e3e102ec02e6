"""Lookup tables of DICOM files: palettes, and tables from stored to measured values and from these to greys.

pydicom's own functions compute the place in a table with the type of its entries, so that places wrap at 256.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True)
class Lookup:
    """A table, which is applied as a function.

    Attributes:
        entries: the value for `first`, the next one, and so on. Lower values get the first entry, higher ones the last.
        bits: of the highest entry that there may be.
    """

    entries: NDArray[np.uint16]
    first: int
    bits: int

    @property
    def used_bits(self) -> int:
        """The bits that the entries span: `bits`, unless they exceed it, or stay below a quarter of its range."""
        needed = int(self.entries.max()).bit_length()
        return self.bits if 0 <= self.bits - needed <= 1 else max(needed, 8)

    def __call__(self, values: NDArray[Any]) -> NDArray[np.uint16]:
        places = np.clip(values, self.first, self.first + len(self.entries) - 1).astype(np.int32) - self.first
        found: NDArray[np.uint16] = self.entries[places]
        return found


def read_lookup(
    descriptor: Sequence[int], content: bytes | int | Sequence[int], *, signed: bool, big_endian: bool
) -> Lookup:
    """A table as the standard stores it (C.11.1.1, C.7.6.3.1.5).

    Args:
        descriptor: the number of entries, where 0 means 65,536; the first value; and the bits of an entry.
        content: entries of 16 bits, or two entries of 8 bits in each.
        signed: True if the values that are looked up can be negative, and so the first one.
    """
    count, first, bits = (int(number) & 0xFFFF for number in descriptor)
    count = count or 1 << 16
    if isinstance(content, bytes):
        words = np.frombuffer(content + b"\0" * (len(content) % 2), dtype=">u2" if big_endian else "<u2")
    else:
        words = np.atleast_1d(np.asarray(content)).astype(np.uint16)
    entries = (words if len(words) >= count else words.astype("<u2").view(np.uint8))[:count].astype(np.uint16)
    if len(entries) < count:
        raise ValueError("a lookup table is too short")
    if bits <= 8 and entries.max() > 255:  # the descriptor names the bits of a screen
        bits = 16
    return Lookup(entries, first - (1 << 16) * (signed and first >= 1 << 15), bits)
