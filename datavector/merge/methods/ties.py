"""TIES: trim small values, elect a sign per element, and average the values with that sign (arXiv 2306.01708).

Each vector is trimmed on its own, tensor by tensor. Finding the thresholds takes one pass over each file (two over its
large tensors), and the merge takes another.
"""

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorSpec
from datavector.merge.registry import Fraction, Scale, method
from datavector.merge.vector_set import Block, DoubleArray, TensorSource, VectorSet, sum_rows
from datavector.utils.cpu_memory import thread_map

MAX_IN_MEMORY_ELEMENTS = 1 << 22  # 16 MiB. Larger tensors are streamed through a radix select.
NUM_RADIX_BINS = 1 << 16
CHUNK_ELEMENTS = 1 << 18  # Per read while streaming.

Thresholds = Mapping[str, FloatArray]
"""By tensor name, the smallest magnitude that each vector keeps: float32 `(num_vectors, 1)`."""


def trim_thresholds(vectors: VectorSet, *, density: Fraction = 0.2) -> Thresholds:
    """Find the magnitudes at which each vector keeps the top `density` of each tensor, and at least one element."""

    def tensor_thresholds(tensor: TensorSpec) -> FloatArray:
        k = max(1, int(density * tensor.elements))
        return np.array([[kth_largest_magnitude(source, tensor, k)] for source in vectors.sources], dtype=FLOAT)

    names = [tensor.name for tensor in vectors.tensors]
    return dict(zip(names, thread_map(tensor_thresholds, vectors.tensors), strict=True))


@method(
    "ties",
    prepare=trim_thresholds,
    exposure="contains elements of individual hospitals' vectors",
    tolerates_noise=False,
)
def ties(block: Block, thresholds: Thresholds, *, scale: Scale = 1.0) -> DoubleArray:
    """Apply the paper's three steps. Buffers are reused: allocating them would cost more than the arithmetic."""
    # 1. Trim.
    trimmed = block.rows
    magnitudes = np.abs(trimmed)
    trimmed *= magnitudes >= thresholds[block.tensor]

    # 2. Elect the sign of the sum.
    positive = np.maximum(trimmed, 0, out=magnitudes)
    negative = np.minimum(trimmed, 0, out=trimmed)
    positive_sum = sum_rows(positive)
    negative_sum = sum_rows(negative)
    is_positive_elected = positive_sum + negative_sum >= 0

    # 3. Disjoint merge: average the values that have the elected sign.
    agreeing_sum = np.where(is_positive_elected, positive_sum, negative_sum)
    num_agreeing = np.where(is_positive_elected, _count_nonzero_rows(positive), _count_nonzero_rows(negative))
    return scale * agreeing_sum / np.maximum(num_agreeing, 1)


def _count_nonzero_rows(rows: FloatArray) -> NDArray[np.uint32]:
    """Compute `np.count_nonzero(rows, axis=0)`, but faster."""
    counts: NDArray[np.uint32] = (rows != 0).view(np.uint8).sum(axis=0, dtype=np.uint32)
    return counts


def kth_largest_magnitude(source: TensorSource, tensor: TensorSpec, k: int) -> float:
    """Find the exact k-th largest absolute value of a tensor, in bounded memory. The largest has k = 1.

    Large tensors use a radix select: without the sign bit, float32 values sort like their bit patterns. A histogram of
    the upper 16 bits gives the upper bits of the result. A histogram of the lower 16 bits of the values in that bin
    gives the rest.
    """
    if not tensor.elements:
        return 0.0
    if tensor.elements <= MAX_IN_MEMORY_ELEMENTS:
        return _select_in_memory(source, tensor, k)
    upper_bits, num_larger = _find_kth_bin(_radix_histogram(source, tensor, upper_bits=None), k)
    lower_bits, _ = _find_kth_bin(_radix_histogram(source, tensor, upper_bits), k - num_larger)
    return float(np.array([(upper_bits << 16) | lower_bits], dtype=np.uint32).view(FLOAT)[0])


def _select_in_memory(source: TensorSource, tensor: TensorSpec, k: int) -> float:
    values: FloatArray = np.empty(tensor.elements, dtype=FLOAT)
    source.read_slice(values, tensor.name, 0)
    np.abs(values, out=values)
    values.partition(tensor.elements - k)
    return float(values[tensor.elements - k])


def _radix_histogram(source: TensorSource, tensor: TensorSpec, upper_bits: int | None) -> NDArray[np.int64]:
    """Count the magnitudes by their upper 16 bits, or those that have `upper_bits` by their lower 16 bits."""
    counts = np.zeros(NUM_RADIX_BINS, dtype=np.int64)
    buffer = np.empty(min(CHUNK_ELEMENTS, tensor.elements), dtype=FLOAT)
    for start in range(0, tensor.elements, CHUNK_ELEMENTS):
        values = buffer[: min(CHUNK_ELEMENTS, tensor.elements - start)]
        source.read_slice(values, tensor.name, start)
        bits = values.view(np.uint32)
        bits &= 0x7FFFFFFF  # Clears the sign bit.
        bins = bits >> 16 if upper_bits is None else bits[bits >> 16 == upper_bits] & 0xFFFF
        counts += np.bincount(bins, minlength=NUM_RADIX_BINS)
    return counts


def _find_kth_bin(counts: NDArray[np.int64], k: int) -> tuple[int, int]:
    """Return the bin that holds the k-th largest value, and the number of values in higher bins."""
    cumulative_from_top = np.cumsum(counts[::-1])
    index_from_top = int(np.searchsorted(cumulative_from_top, k))
    bin_index = NUM_RADIX_BINS - 1 - index_from_top
    return bin_index, int(cumulative_from_top[index_from_top] - counts[bin_index])
