"""BatchNorm statistics of a merged model, pooled from those of the hospitals' own models.

A vector includes the change of the running statistics. Recomputing them on the merged model's activations (REPAIR,
arXiv 2211.08403) would need another round trip to every hospital, and gains nothing once the shared base model has been
fine-tuned on the aggregator's own images.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.artifacts.training_recipe import CNN_RECIPE
from datavector.artifacts.vector import open_vector
from datavector.merge.vector_set import DoubleArray


def batchnorm_delta_norms(base: BaseModelFolder, vectors: Sequence[Path]) -> DoubleArray:
    """Return the L2 norm of each vector's change to the BatchNorm statistics: `(num_vectors,)`."""
    names = _statistic_names(base)
    norms = []
    for path in vectors:
        with open_vector(path, base) as vector:
            squared_norm = sum(np.square(vector.read(name), dtype=np.float64).sum() for name in names)
        norms.append(float(np.sqrt(squared_norm)))
    return np.array(norms)


def default_method(statistic_deltas: Iterable[FloatArray]) -> str:
    """Choose the merge method for models of any origin, given how training has changed their BatchNorm statistics.

    Pooled statistics fit the mean of the weights. A longer vector shifts the activations away from them.
    """
    return "mean" if any(delta.any() for delta in statistic_deltas) else CNN_RECIPE.method


def pool_tensors(models: Sequence[Mapping[str, FloatArray | DoubleArray]]) -> dict[str, FloatArray]:
    """Average each tensor over the models. A running variance also gains the variance of the models' running means.

    That is the law of total variance, for equally large data sets. It also holds for deltas from a common base.
    """
    stacked = {name: np.array([model[name] for model in models], dtype=np.float64) for name in models[0]}
    pooled = {name: values.mean(axis=0) for name, values in stacked.items()}
    for name, values in stacked.items():
        layer, _, kind = name.rpartition(".")
        if kind == "running_mean" and f"{layer}.running_var" in pooled:
            pooled[f"{layer}.running_var"] += values.var(axis=0)
    return {name: np.asarray(values, dtype=FLOAT) for name, values in pooled.items()}


def pool_batchnorm_statistics(base: BaseModelFolder, vectors: Sequence[Path]) -> dict[str, FloatArray]:
    """Compute the running means and variances over the images of all hospitals, weighting the hospitals equally.

    Args:
        vectors: Vector files of `base`. Their order can affect the rounding.

    Returns:
        float32 tensors, keyed by `<layer>.running_mean` and `<layer>.running_var`.
    """
    names = _statistic_names(base)
    with base.open_start_weights() as weights:
        start = {name: weights.read(name).astype(np.float64) for name in names}
    local_statistics = []
    for path in vectors:
        with open_vector(path, base) as delta:
            local_statistics.append({name: start[name] + delta.read(name) for name in names})
    pooled = pool_tensors(local_statistics)
    for layer in base.batchnorm_layers:  # Rounding in the deltas can make a tiny variance negative.
        pooled[f"{layer}.running_var"] = np.maximum(pooled[f"{layer}.running_var"], 0)
    return pooled


def _statistic_names(base: BaseModelFolder) -> list[str]:
    return [f"{layer}.{kind}" for layer in base.batchnorm_layers for kind in ("running_mean", "running_var")]
