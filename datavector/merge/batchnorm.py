"""BatchNorm statistics of merged checkpoints, pooled from those of the fine-tuned models.

Recomputing them on the merged model's activations (REPAIR, arXiv 2211.08403) would need the training images. Data
vectors have no such statistics: hospitals train with frozen ones.
"""

from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.merge.vector_set import DoubleArray


def default_method(statistic_deltas: Iterable[FloatArray]) -> str:
    """Choose the merge method for models of any origin, given how training has changed their BatchNorm statistics.

    Pooled statistics fit the mean of the weights. A longer vector shifts the activations away from them.
    """
    return "mean" if any(delta.any() for delta in statistic_deltas) else "scaled-sum"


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
