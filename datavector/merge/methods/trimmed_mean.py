"""Coordinate-wise trimmed mean, which bounds the influence of a few faulty hospitals (arXiv 1803.01498)."""

from typing import Annotated

import numpy as np

from datavector.merge.registry import Range, Scale, method
from datavector.merge.vector_set import Block, DoubleArray, sum_rows


@method("trimmed-mean", exposure="averages a different subset of hospitals for each weight")
def trimmed_mean(block: Block, *, trim: Annotated[float, Range(0, 0.49)] = 0.2, scale: Scale = 1.0) -> DoubleArray:
    """Average each element after dropping the fraction `trim` of its values (rounded down) at each extreme."""
    num_vectors = len(block.rows)
    num_trimmed = int(trim * num_vectors)
    middle = np.sort(block.rows, axis=0)[num_trimmed : num_vectors - num_trimmed]
    return scale / len(middle) * sum_rows(middle)
