"""Sum of the N vectors divided by sqrt(N), which keeps about the norm of a single vector for any N.

The plain sum (arXiv 2408.13038) moves the weights farther with every hospital, and the mean moves them less.
"""

import math

from datavector.merge.registry import NO_EXPOSURE, method
from datavector.merge.vector_set import Block, DoubleArray, sum_rows


@method("scaled-sum", exposure=NO_EXPOSURE)
def scaled_sum(block: Block) -> DoubleArray:
    return sum_rows(block.rows) / math.sqrt(len(block.rows))
