"""Coordinate-wise median, which is robust to a minority of faulty hospitals (arXiv 1803.01498)."""

import numpy as np

from datavector.merge.registry import Scale, method
from datavector.merge.vector_set import Block, DoubleArray, sum_rows


@method("median", exposure="contains elements of individual hospitals' vectors")
def median(block: Block, *, scale: Scale = 1.0) -> DoubleArray:
    """Take the median of each element. With an even number of vectors, average the two middle values."""
    num_vectors = len(block.rows)
    middle = np.sort(block.rows, axis=0)[(num_vectors - 1) // 2 : num_vectors // 2 + 1]
    return scale / len(middle) * sum_rows(middle)
