"""Unweighted mean of the vectors: one round of federated averaging with equal weights (arXiv 1602.05629)."""

from datavector.merge.registry import NO_EXPOSURE, method
from datavector.merge.vector_set import Block, DoubleArray, sum_rows


@method("mean", exposure=NO_EXPOSURE)
def mean_vectors(block: Block) -> DoubleArray:
    return sum_rows(block.rows) / len(block.rows)
