"""Mean of the vectors, weighted by the number of training images, as in FedAvg (arXiv 1602.05629)."""

import numpy as np

from datavector.errors import DataVectorError
from datavector.merge.registry import method
from datavector.merge.vector_set import Block, DoubleArray, VectorSet, sum_rows


def fedavg_weights(vectors: VectorSet) -> DoubleArray:
    """Return each hospital's fraction of all training images."""
    sample_counts = np.array(vectors.sample_counts, dtype=np.float64)
    if (sample_counts < 0).any() or not sample_counts.any():
        raise DataVectorError(
            f"the hospitals have {list(vectors.sample_counts)} images",
            remedy="give each hospital's number of training images",
        )
    weights: DoubleArray = sample_counts / sample_counts.sum()
    return weights


@method("weighted-mean", prepare=fedavg_weights, exposure="weights hospitals by their number of images")
def weighted_mean(block: Block, weights: DoubleArray) -> DoubleArray:
    return sum_rows(block.rows, weights)
