"""The geometric median: the vector whose distances to all hospitals' add up to the least (arXiv 1912.13445).

It is a weighted mean, and its weights follow from the inner products of the vectors alone (Weiszfeld's algorithm).
"""

from __future__ import annotations

import numpy as np

from datavector.merge.registry import Scale, method
from datavector.merge.vector_set import Block, Cohort, DoubleArray, sum_rows

MOST_STEPS = 1000
CLOSE = 1e-12  # change of the weights at which they have settled
NEAR = 1e-9  # of the mean norm: a distance that counts as none


def weiszfeld(cohort: Cohort) -> DoubleArray:
    """The hospitals' weights, which sum to 1."""
    gram = cohort.gram
    weights = np.full(len(gram), 1 / len(gram))
    floor = NEAR * np.sqrt(np.diag(gram).mean()) or 1.0
    for _ in range(MOST_STEPS):
        squared = weights @ gram @ weights - 2 * (gram @ weights) + np.diag(gram)
        inverse = 1 / np.maximum(np.sqrt(np.maximum(squared, 0.0)), floor)
        before, weights = weights, inverse / inverse.sum()
        if np.abs(weights - before).max() < CLOSE:
            break
    return weights


@method("geometric-median", prepare=weiszfeld, singles="weighs each hospital anew")
def geometric_median(block: Block, weights: DoubleArray, *, scale: Scale = 1.0) -> DoubleArray:
    return sum_rows(block.rows, scale * weights)
