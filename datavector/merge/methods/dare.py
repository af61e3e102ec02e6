"""DARE: each hospital drops many changes at random and rescales the rest (arXiv 2311.03099); then all are summed."""

from __future__ import annotations

import hashlib
from typing import Annotated

import numpy as np
from numpy.typing import NDArray

from datavector.merge.registry import Fraction, Range, Scale, method
from datavector.merge.vector_set import Block, Cohort, DoubleArray

PER_DRAW = 8  # 32-bit numbers of one step of Philox's counter


def keys_of(cohort: Cohort) -> tuple[str, ...]:
    return cohort.keys


@method("dare", prepare=keys_of, singles="has pieces of single hospitals' vectors")
def dare(
    block: Block,
    keys: tuple[str, ...],
    *,
    density: Fraction = 0.5,
    seed: Annotated[float, Range(0, 2**31, whole=True)] = 0,
    scale: Scale = 1.0,
) -> DoubleArray:
    """The sum of what is left after random drops, divided by the density.

    What a hospital drops depends on the seed, its vector's digest and the place in the tensor, on nothing else.

    Args:
        density: share of the changes that stay.
    """
    last = np.uint32(round(density * 2**32) - 1)
    total = np.zeros(block.rows.shape[1])
    for row, key in zip(block.rows, keys, strict=True):
        total += row * (_draw(repr(("dare", int(seed), key, block.tensor)), block.start, len(row)) <= last)
    return scale / density * total


def _draw(name: str, start: int, count: int) -> NDArray[np.uint32]:
    """Random numbers for `count` elements from `start` on. They depend on the name, not on where a block begins."""
    key = int.from_bytes(hashlib.sha256(name.encode()).digest()[:16], "little")
    first, skipped = divmod(start, PER_DRAW)
    steps = -(-(skipped + count) // PER_DRAW)
    drawn = np.random.Philox(key=key, counter=first).random_raw(steps * PER_DRAW // 2)
    return drawn.view(np.uint32)[skipped : skipped + count]
