"""Plain sum of the vectors (arXiv 2408.13038, section 3). With a scale, this is task arithmetic (arXiv 2212.04089)."""

from datavector.merge.registry import NO_EXPOSURE, Scale, method
from datavector.merge.vector_set import Block, DoubleArray, sum_rows


@method("sum", exposure=NO_EXPOSURE, tolerates_noise=False)
def sum_vectors(block: Block, *, scale: Scale = 1.0) -> DoubleArray:
    return scale * sum_rows(block.rows)
