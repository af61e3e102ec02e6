"""The coordinate-wise trimmed mean, which bounds what a few hospitals can do (arXiv 1803.01498)."""

from __future__ import annotations

from typing import Annotated

import numpy as np

from datavector.merge.registry import Range, Scale, method
from datavector.merge.vector_set import Block, DoubleArray, sum_rows


@method("trimmed-mean", singles="leaves out other hospitals in each place")
def trimmed_mean(block: Block, *, trim: Annotated[float, Range(0, 0.49)] = 0.2, scale: Scale = 1.0) -> DoubleArray:
    """The mean of each element's middle values, without a share `trim` of the hospitals (rounded down) at each end."""
    hospitals = len(block.rows)
    cut = int(trim * hospitals)
    middle = np.sort(block.rows, axis=0)[cut : hospitals - cut]
    return scale / len(middle) * sum_rows(middle)
