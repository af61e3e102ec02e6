"""BatchNorm statistics of a merged model: those of the hospitals' own models, pooled.

The statistics travel with the vectors, as differences. Measuring them anew on the merged model's activations (REPAIR,
arXiv 2211.08403) would need another visit of every hospital, and gains nothing once the base model knows the task.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.artifacts.vector import open_vector
from datavector.merge.vector_set import DoubleArray


def statistic_norms(base: BaseModel, vectors: Sequence[Path]) -> DoubleArray:
    """The distance of each hospital's BatchNorm statistics from those with which its training started."""
    names = [f"{layer}.{kind}" for layer in base.batchnorm_layers for kind in ("running_mean", "running_var")]

    def norm(path: Path) -> float:
        with open_vector(path, base) as vector:
            return float(np.sqrt(sum(np.square(vector.read(name), dtype=np.float64).sum() for name in names)))

    return np.array([norm(path) for path in vectors])


def pooled_statistics(base: BaseModel, vectors: Sequence[Path]) -> dict[str, FloatArray]:
    """The running means and variances of all hospitals' images together. Each hospital counts the same.

    Args:
        vectors: files of this base model. Another order may round differently.
    Returns:
        float32 by the tensors' names: `<layer>.running_mean` and `<layer>.running_var`.
    """
    found: dict[str, FloatArray] = {}
    with ExitStack() as files:
        pretrained = files.enter_context(base.open_start())
        differences = [files.enter_context(open_vector(path, base)) for path in vectors]

        def own(name: str) -> DoubleArray:
            """The statistic of every hospital's own model: shape (hospitals, channels)."""
            return pretrained.read(name).astype(np.float64) + np.stack([each.read(name) for each in differences])

        for layer in base.batchnorm_layers:
            means, variances = own(f"{layer}.running_mean"), own(f"{layer}.running_var")
            variance = variances.mean(axis=0) + means.var(axis=0)  # the law of total variance
            found[f"{layer}.running_mean"] = means.mean(axis=0).astype(FLOAT)
            found[f"{layer}.running_var"] = np.maximum(variance, 0).astype(FLOAT)  # a rounded tiny one may be below 0
    return found
