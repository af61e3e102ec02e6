"""The coordinate-wise median, which half of the hospitals must agree to move (arXiv 1803.01498)."""

from __future__ import annotations

import numpy as np

from datavector.merge.registry import Scale, method
from datavector.merge.vector_set import Block, DoubleArray, sum_rows


@method("median", singles="has pieces of single hospitals' vectors")
def median(block: Block, *, scale: Scale = 1.0) -> DoubleArray:
    """Each element's median; of an even number of hospitals the mean of the two middle ones."""
    hospitals = len(block.rows)
    middle = np.sort(block.rows, axis=0)[(hospitals - 1) // 2 : hospitals // 2 + 1]
    return scale / len(middle) * sum_rows(middle)
