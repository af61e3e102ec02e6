"""BatchNorm statistics of a merged model, pooled from those of the hospitals' own models.

A vector includes the change of the running statistics. Recomputing them on the merged model's activations (REPAIR,
arXiv 2211.08403) would need another round trip to every hospital, and gains nothing once the shared base model has been
fine-tuned on the aggregator's own images.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.artifacts.vector import open_vector
from datavector.merge.vector_set import DoubleArray


def batchnorm_delta_norms(base: BaseModelFolder, vectors: Sequence[Path]) -> DoubleArray:
    """Return the L2 norm of each vector's change to the BatchNorm statistics: `(num_vectors,)`."""
    names = [f"{layer}.{kind}" for layer in base.batchnorm_layers for kind in ("running_mean", "running_var")]
    norms = []
    for path in vectors:
        with open_vector(path, base) as vector:
            squared_norm = sum(np.square(vector.read(name), dtype=np.float64).sum() for name in names)
        norms.append(float(np.sqrt(squared_norm)))
    return np.array(norms)


def pool_batchnorm_statistics(base: BaseModelFolder, vectors: Sequence[Path]) -> dict[str, FloatArray]:
    """Compute the running means and variances over the images of all hospitals, weighting the hospitals equally.

    Args:
        vectors: Vector files of `base`. Their order can affect the rounding.

    Returns:
        float32 tensors, keyed by `<layer>.running_mean` and `<layer>.running_var`.
    """
    pooled: dict[str, FloatArray] = {}
    with ExitStack() as stack:
        start = stack.enter_context(base.open_start_weights())
        deltas = [stack.enter_context(open_vector(path, base)) for path in vectors]

        def read_local_values(name: str) -> DoubleArray:
            """Read one statistic of every hospital's own model: `(num_vectors, num_channels)`."""
            return start.read(name).astype(np.float64) + np.stack([delta.read(name) for delta in deltas])

        for layer in base.batchnorm_layers:
            means = read_local_values(f"{layer}.running_mean")
            variances = read_local_values(f"{layer}.running_var")
            variance = variances.mean(axis=0) + means.var(axis=0)  # The law of total variance.
            variance = np.maximum(variance, 0)  # Rounding in the deltas can make a tiny variance negative.
            pooled[f"{layer}.running_mean"] = means.mean(axis=0).astype(FLOAT)
            pooled[f"{layer}.running_var"] = variance.astype(FLOAT)
    return pooled
