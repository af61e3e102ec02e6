"""Geometric median: the point with the smallest sum of L2 distances to all vectors (arXiv 1912.13445).

It is a weighted mean, and the smoothed Weiszfeld algorithm finds its weights from the Gram matrix alone.
"""

import numpy as np

from datavector.merge.registry import Scale, method
from datavector.merge.vector_set import Block, DoubleArray, VectorSet, sum_rows

MAX_ITERATIONS = 1000
WEIGHT_TOLERANCE = 1e-12  # The iteration has converged once all weights change by less than this.
MIN_RELATIVE_DISTANCE = 1e-9  # Smoothing: distances are at least this fraction of the root-mean-square norm.


def weiszfeld_weights(vectors: VectorSet) -> DoubleArray:
    """Iterate w_j ∝ 1 / |median - tau_j|, with median = sum(w_j * tau_j). tau_j is vector j. The weights sum to 1."""
    gram = vectors.gram
    squared_norms = np.diag(gram)
    min_distance = MIN_RELATIVE_DISTANCE * np.sqrt(squared_norms.mean()) or 1.0  # 1 if all vectors are zero.
    weights = np.full(len(gram), 1 / len(gram))
    for _ in range(MAX_ITERATIONS):
        squared_distances = weights @ gram @ weights - 2 * (gram @ weights) + squared_norms
        distances = np.sqrt(np.maximum(squared_distances, 0.0))
        inverse_distances = 1 / np.maximum(distances, min_distance)
        previous_weights = weights
        weights = inverse_distances / inverse_distances.sum()
        if np.abs(weights - previous_weights).max() < WEIGHT_TOLERANCE:
            break
    return weights


@method("geometric-median", prepare=weiszfeld_weights, exposure="gives each hospital's vector a new weight")
def geometric_median(block: Block, weights: DoubleArray, *, scale: Scale = 1.0) -> DoubleArray:
    return sum_rows(block.rows, scale * weights)
