"""The mean of data vectors, weighted by training images: federated averaging's own weights (arXiv 1602.05629)."""

from __future__ import annotations

import numpy as np

from datavector.errors import DataVectorError
from datavector.merge.registry import method
from datavector.merge.vector_set import Block, Cohort, DoubleArray, sum_rows


def shares_of(cohort: Cohort) -> DoubleArray:
    """Each hospital's share of all training images."""
    samples = np.array(cohort.samples, dtype=np.float64)
    if (samples < 0).any() or not samples.any():
        raise DataVectorError(
            f"the hospitals have {list(cohort.samples)} images", remedy="give each hospital's number of training images"
        )
    shares: DoubleArray = samples / samples.sum()
    return shares


@method("weighted-mean", prepare=shares_of, singles="weighs hospitals by their images")
def weighted_mean(block: Block, shares: DoubleArray) -> DoubleArray:
    return sum_rows(block.rows, shares)
