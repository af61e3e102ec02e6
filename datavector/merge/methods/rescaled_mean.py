"""Mean of the vectors, rescaled to their root-mean-square norm by a factor of at most max_factor.

Vectors of fully fine-tuned backbones are nearly orthogonal, so the mean of N of them is up to sqrt(N) times shorter
than a single one. The result is a scalar times the sum of the vectors, which anonymity cohorts require.

Tests: tests/datavector/merge/test_methods.py.
"""

import math
from typing import Annotated

import numpy as np

from datavector.merge.registry import NO_EXPOSURE, Range, method
from datavector.merge.vector_set import Block, DoubleArray, VectorSet, sum_rows

FACTOR_DECIMALS = 3  # Rounding hides the last bits of the Gram matrix, which differ between BLAS builds.


def rescaling_factor(vectors: VectorSet, *, max_factor: Annotated[float, Range(1, 100)] = 3.0) -> float:
    """Compute rms(|tau_j|) / |mean(tau_j)|, capped at `max_factor` and at sqrt(N), the factor of orthogonal vectors.

    tau_j is the j-th of the N weight deltas (vectors). Without the second cap, the residue of vectors that cancel each
    other would be amplified, and the result could have more noise than a single vector.
    """
    cap = min(max_factor, math.sqrt(len(vectors.gram)))
    mean_squared_norm = float(np.diag(vectors.gram).mean())
    squared_norm_of_mean = float(vectors.gram.mean())
    if squared_norm_of_mean * cap**2 <= mean_squared_norm:
        return round(cap, FACTOR_DECIMALS)
    factor = math.sqrt(mean_squared_norm / squared_norm_of_mean)
    return round(max(factor, 1.0), FACTOR_DECIMALS)  # Only the noise's sampling error can put it below 1.


@method("rescaled-mean", prepare=rescaling_factor, exposure=NO_EXPOSURE)
def rescaled_mean(block: Block, factor: float) -> DoubleArray:
    return factor / len(block.rows) * sum_rows(block.rows)
