"""TIES: trim small changes, elect a sign, average those that agree with it (arXiv 2306.01708).

The threshold below which a hospital's changes are small depends on its own vector alone, tensor by tensor. To find the
thresholds takes one pass over each file, or two over its large tensors, and the merge takes one more.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorSpec
from datavector.merge.registry import Fraction, Scale, method
from datavector.merge.vector_set import Block, Cohort, DoubleArray, Tensors, sum_rows
from datavector.utils.cpu_memory import in_threads

SELECTED = 1 << 22  # a tensor of at most so many elements is searched in memory: 16 MiB
HALF = 1 << 16  # a larger one is searched by its values' bits, in two steps of 16 bits each
PASS = 1 << 18  # elements read at once

Cutoffs = Mapping[str, FloatArray]
"""By tensor the smallest magnitude that each hospital keeps: float32, shape (hospitals, 1)."""


def thresholds_of(cohort: Cohort, *, density: Fraction = 0.2) -> Cutoffs:
    """The thresholds with which each hospital keeps a share `density` of each tensor, and at least one element."""

    def of(tensor: TensorSpec) -> FloatArray:
        keep = max(1, int(density * tensor.elements))
        return np.array([[kth_largest(source, tensor, keep)] for source in cohort.sources], dtype=FLOAT)

    found = in_threads(of, cohort.tensors)
    return {tensor.name: values for tensor, values in zip(cohort.tensors, found, strict=True)}


def kth_largest(source: Tensors, tensor: TensorSpec, k: int) -> float:
    """The k-th largest magnitude of a tensor, exactly, in bounded memory.

    Without their sign, float32 values are ordered as their bits are. In a large tensor, a first pass counts the values
    by their upper 16 bits, and so finds the upper bits of the k-th largest. A second pass counts the values with these
    upper bits by their lower 16.
    """
    if not tensor.elements:
        return 0.0
    if tensor.elements <= SELECTED:
        return _select(source, tensor, k)
    upper, above = _bin_of(_histogram(source, tensor, None), k)
    lower, _ = _bin_of(_histogram(source, tensor, upper), k - above)
    return float(np.array([(upper << 16) | lower], dtype=np.uint32).view(FLOAT)[0])


def _select(source: Tensors, tensor: TensorSpec, k: int) -> float:
    values: FloatArray = np.empty(tensor.elements, dtype=FLOAT)
    source.read_slice(values, tensor.name, 0)
    np.abs(values, out=values)
    values.partition(tensor.elements - k)
    return float(values[tensor.elements - k])


def _histogram(source: Tensors, tensor: TensorSpec, upper: int | None) -> NDArray[np.int64]:
    counts = np.zeros(HALF, dtype=np.int64)
    buffer = np.empty(min(PASS, tensor.elements), dtype=FLOAT)
    for start in range(0, tensor.elements, PASS):
        values = buffer[: min(PASS, tensor.elements - start)]
        source.read_slice(values, tensor.name, start)
        bits = values.view(np.uint32)
        bits &= 0x7FFFFFFF
        part = bits >> 16 if upper is None else bits[bits >> 16 == upper] & 0xFFFF
        counts += np.bincount(part, minlength=HALF)
    return counts


def _bin_of(counts: NDArray[np.int64], k: int) -> tuple[int, int]:
    """The bin of the k-th largest, and how many are in the bins above it."""
    from_top = np.cumsum(counts[::-1])
    place = int(np.searchsorted(from_top, k))
    return HALF - 1 - place, int(from_top[place] - counts[HALF - 1 - place])


@method("ties", prepare=thresholds_of, singles="has pieces of single hospitals' vectors")
def ties(block: Block, thresholds: Cutoffs, *, scale: Scale = 1.0) -> DoubleArray:
    """Trims each hospital's changes, elects each element's sign by the sum, and averages the changes of that sign."""
    kept = block.rows  # overwritten: fresh arrays of this size would cost more than what is computed in them
    rising = np.abs(kept)
    kept *= rising >= thresholds[block.tensor]
    np.maximum(kept, 0, out=rising)
    falling = np.minimum(kept, 0, out=kept)
    rise, fall = sum_rows(rising), sum_rows(falling)
    total = np.where(rise + fall >= 0, rise, fall)
    agreeing = np.where(rise + fall >= 0, _count(rising), _count(falling))
    return scale * total / np.maximum(agreeing, 1)


def _count(rows: FloatArray) -> NDArray[np.uint32]:
    """The number of hospitals whose value is not 0, by element. Faster than numpy's count over an axis."""
    found: NDArray[np.uint32] = (rows != 0).view(np.uint8).sum(axis=0, dtype=np.uint32)
    return found
