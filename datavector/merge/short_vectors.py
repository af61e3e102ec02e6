"""Finds data vectors that are too short to count as a contribution.

A cohort hides each vector in the sum of several. If the others are negligible, the sum is that vector: beside an
orthogonal vector of r times its length, its cosine to the sum is 1 / sqrt(1 + r^2).

A vector's *relative size* is the root mean square of its elements, without weight decay, in units of the recipe's
learning rate. One AdamW step gives about 0.6, and DINOv2's default training about 4.

Tests: tests/aggregator/pipeline/test_short_vectors.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from threadpoolctl import threadpool_limits

from datavector.artifacts.base_model import BaseModelFolder
from datavector.merge.engine import MergeInput, open_vector_set
from datavector.merge.vector_set import DoubleArray

UNTRAINED_SIZE = 0.02  # Above the rounding errors of weight decay, and far below a single step.
# A vector is too short only if it is below both limits. With the first, a huge faulty vector condemns no other.
SHORT_SIZE = 1.0
MIN_LENGTH_RATIO = 0.2  # To the longest vector, whose cosine to the sum of the two is then 0.98.


def measure_vectors(base: BaseModelFolder, vectors: Sequence[MergeInput]) -> tuple[DoubleArray, DoubleArray]:
    """Compute the vectors' Gram matrix and each one's relative size, in one pass over the files.

    Weight decay adds a multiple of each start tensor, which everybody knows and which therefore hides nothing. That
    component is projected out of the size.
    """
    with open_vector_set(base, vectors) as vector_set, base.open_start_weights() as start, threadpool_limits(1, "blas"):
        grams = replace(vector_set, sources=(*vector_set.sources, start)).tensor_grams
    squared_norms = np.zeros(len(vectors))
    for gram in grams.values():
        decay = gram[:-1, -1] ** 2 / gram[-1, -1] if gram[-1, -1] else 0
        squared_norms += np.maximum(np.diag(gram)[:-1] - decay, 0)
    num_elements = sum(tensor.elements for tensor in vector_set.tensors)
    sizes: DoubleArray = np.sqrt(squared_norms / num_elements) / base.recipe.learning_rate
    return np.sum([*grams.values()], axis=0)[:-1, :-1], sizes


def find_untrained(sizes: DoubleArray) -> list[str]:
    """Return for each relative size a reason if it shows no training, and otherwise ""."""
    reason = "nothing was learnt: apart from weight decay, it is all but zero"
    return [reason if size < UNTRAINED_SIZE else "" for size in sizes]


def find_too_short(sizes: DoubleArray) -> list[str]:
    """Return for each relative size a reason if it would not hide the longest vector, and otherwise ""."""
    longest = sizes.max()
    return [
        f"it is only {size / longest:.2g} times as long as the longest vector, which a release would then reveal"
        if size < min(SHORT_SIZE, MIN_LENGTH_RATIO * longest)
        else ""
        for size in sizes
    ]
