"""The mean of data vectors, rescaled to their root-mean-square length, by a factor of at most max_factor.

Vectors of fully fine-tuned networks are nearly orthogonal, so the mean of N of them is up to sqrt(N) times shorter than
each. The result is one scalar times the sum of the vectors, as cohorts need it.
"""

from __future__ import annotations

import math
from typing import Annotated

import numpy as np

from datavector.merge.registry import Range, method
from datavector.merge.vector_set import Block, Cohort, DoubleArray, sum_rows

FACTOR_DECIMALS = 3  # inner products come from BLAS, whose last bits differ between machines


def rescaling_factor(cohort: Cohort, *, max_factor: Annotated[float, Range(1, 100)] = 3.0) -> float:
    """Compute rms(|tau_j|) / |mean(tau_j)|, capped at `max_factor` and at sqrt(N), the factor of orthogonal vectors.

    Without the second cap, what is left of vectors that cancel each other would be amplified.
    """
    cap = min(max_factor, math.sqrt(len(cohort.gram)))
    mean_squared_length = float(np.diag(cohort.gram).mean())
    squared_length_of_mean = float(cohort.gram.mean())
    if squared_length_of_mean * cap**2 <= mean_squared_length:
        return round(cap, FACTOR_DECIMALS)
    return round(math.sqrt(mean_squared_length / squared_length_of_mean), FACTOR_DECIMALS)


@method("rescaled-mean", prepare=rescaling_factor)
def rescaled_mean(block: Block, factor: float) -> DoubleArray:
    return factor / len(block.rows) * sum_rows(block.rows)
