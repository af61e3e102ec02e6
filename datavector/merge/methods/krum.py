"""Krum: select the single vector that is closest to its neighbours (arXiv 1703.02757). Robust, but merges nothing."""

from typing import Annotated

import numpy as np

from datavector.artifacts.safetensors_io import FloatArray
from datavector.merge.registry import Range, method
from datavector.merge.vector_set import Block, VectorSet


def select_vector(vectors: VectorSet, *, byzantine: Annotated[float, Range(0, 1000, integers_only=True)] = 1) -> int:
    """Return the index of the vector with the smallest sum of squared distances to its n - f - 2 nearest neighbours.

    n is the number of vectors (the hospitals' weight deltas). At least one neighbour is used.

    Args:
        byzantine: The paper's f: the number of hospitals that may send arbitrary vectors.
    """
    squared_norms = np.diag(vectors.gram)
    squared_distances = np.maximum(squared_norms[:, None] + squared_norms - 2 * vectors.gram, 0.0)
    num_neighbours = max(1, len(vectors) - int(byzantine) - 2)
    nearest = np.sort(squared_distances, axis=1)[:, 1 : num_neighbours + 1]  # Column 0 is the distance to itself.
    scores = nearest.sum(axis=1)
    return int(np.argmin(scores))


@method("krum", prepare=select_vector, exposure="is a single hospital's unchanged vector")
def krum(block: Block, selected_index: int) -> FloatArray:
    vector: FloatArray = block.rows[selected_index]
    return vector
