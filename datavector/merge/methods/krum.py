"""Krum: the one vector that is nearest to its neighbours (arXiv 1703.02757). Robust, and merges nothing."""

from __future__ import annotations

from typing import Annotated

import numpy as np

from datavector.artifacts.safetensors_io import FloatArray
from datavector.merge.registry import Range, method
from datavector.merge.vector_set import Block, Cohort


def central(cohort: Cohort, *, byzantine: Annotated[float, Range(0, 1000, whole=True)] = 1) -> int:
    """The hospital whose squared distances to its nearest neighbours add up to the least.

    Args:
        byzantine: number of hospitals that may send anything.
    """
    norms = np.diag(cohort.gram)
    distances = np.maximum(norms[:, None] + norms - 2 * cohort.gram, 0.0)
    neighbours = max(1, len(cohort) - int(byzantine) - 2)
    nearest = np.sort(distances, axis=1)[:, 1 : neighbours + 1]  # the first is its own: 0
    return int(np.argmin(nearest.sum(axis=1)))


@method("krum", prepare=central, singles="is one hospital's vector as it is")
def krum(block: Block, chosen: int) -> FloatArray:
    vector: FloatArray = block.rows[chosen]
    return vector
