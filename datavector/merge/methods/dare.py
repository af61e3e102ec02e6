"""DARE: randomly drop elements of each vector, rescale the rest, and sum the vectors (arXiv 2311.03099)."""

import hashlib
import math
from typing import Annotated

import numpy as np
from numpy.typing import NDArray

from datavector.merge.registry import Fraction, Range, Scale, method
from datavector.merge.vector_set import Block, DoubleArray, VectorSet

UINT32_PER_COUNTER_STEP = 8  # Philox yields 256 bits for each value of its counter.


def get_vector_ids(vectors: VectorSet) -> tuple[str, ...]:
    """Return the vectors' IDs, which seed their masks: digests, or indices when checkpoints are merged."""
    return vectors.ids


@method(
    "dare", prepare=get_vector_ids, exposure="contains elements of individual hospitals' vectors", tolerates_noise=False
)
def dare(
    block: Block,
    vector_ids: tuple[str, ...],
    *,
    density: Fraction = 0.5,
    seed: Annotated[float, Range(0, 2**31, integers_only=True)] = 0,
    scale: Scale = 1.0,
) -> DoubleArray:
    """Compute scale * sum(mask_j * tau_j) / density, with Bernoulli masks. tau_j is the j-th weight delta (vector).

    A mask element depends only on the seed, the vector's ID, the tensor's name and the position in the tensor.

    Args:
        density: Probability of keeping an element: 1 minus the paper's drop rate p.
    """
    threshold = np.uint32(round(density * 2**32) - 1)  # A random uint32 is at most this with probability `density`.
    total = np.zeros(block.rows.shape[1])
    for row, vector_id in zip(block.rows, vector_ids, strict=True):
        stream_name = repr(("dare", int(seed), vector_id, block.tensor))
        keep_mask = _random_uint32(stream_name, block.start, len(row)) <= threshold
        total += row * keep_mask
    return scale / density * total


def _random_uint32(stream_name: str, start: int, count: int) -> NDArray[np.uint32]:
    """Return the elements `start : start + count` of a named random stream, using a counter-based generator."""
    key = int.from_bytes(hashlib.sha256(stream_name.encode()).digest()[:16], "little")
    counter, offset = divmod(start, UINT32_PER_COUNTER_STEP)
    num_steps = math.ceil((offset + count) / UINT32_PER_COUNTER_STEP)
    random_uint64 = np.random.Philox(key=key, counter=counter).random_raw(num_steps * UINT32_PER_COUNTER_STEP // 2)
    return random_uint64.view(np.uint32)[offset : offset + count]
