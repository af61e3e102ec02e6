"""The limit on a downloaded model's distance from the base model, before the hospital evaluates it or trains from it.

This is a heuristic: known attacks that leak images need weights far from those that training produces.

Tests: tests/agent/evaluation/test_distance.py.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder, is_batchnorm_statistic
from datavector.artifacts.vector_noise import noise_scales
from datavector.errors import UsageError
from datavector.wire.causes import Cause

NOISE_DEVIATIONS = 5


class EvaluationDeclined(UsageError):
    """The hospital declines to evaluate a model, or to train from it; the aggregator learns only the `cause`."""

    def __init__(self, message: str, *, remedy: str, cause: Cause = Cause.INVALID_REQUEST) -> None:
        super().__init__(message, remedy=remedy)
        self.cause = cause


def require_near_base(
    base: BaseModelFolder, tuned: Path, weights: Path, max_ratio: float, *, merges: int, ignored: Collection[str] = ()
) -> None:
    """Check that `weights` are not much farther (L2) from the base model than the hospital's `tuned` weights.

    Each merge adds at most the energy of one vector's noise, which is subtracted. That leaves room which a crafted
    model could use, so the tensors without noise are compared separately.

    Args:
        max_ratio: the highest allowed ratio of the two distances.
        merges: the number of merges that `weights` result from.
        ignored: the names of tensors that are not compared.
    Raises:
        EvaluationDeclined: the weights are too far away.
    """
    scales = noise_scales(base)
    for group, names in _group_tensors(base, scales, ignored).items():
        own_energy = _squared_distance(base, tuned, names)
        energy = _squared_distance(base, weights, names) - merges * _max_noise_energy(base, scales, names)
        if not energy <= max_ratio**2 * own_energy:  # `not <=` is also true for NaN
            ratio = math.sqrt(energy / own_energy) if own_energy else math.inf
            raise EvaluationDeclined(
                f"its {group} are {ratio:.3g} times as far from the base model as this hospital's own, and "
                f"privacy.max_update_norm_ratio allows {max_ratio:g}",
                remedy="ask the aggregator's team what it released",
                cause=Cause.TOO_FAR,
            )


def _max_noise_energy(base: BaseModelFolder, scales: Mapping[str, float], names: Iterable[str]) -> float:
    """Bound the squared norm of one vector's noise. After a short training, even its scatter exceeds the own vector."""
    sizes = {name: base.layout.by_name[name].elements for name in names if name in scales}
    mean = sum(size * scales[name] ** 2 for name, size in sizes.items())
    variance = sum(2 * size * scales[name] ** 4 for name, size in sizes.items())
    return mean + NOISE_DEVIATIONS * math.sqrt(variance)


def _group_tensors(base: BaseModelFolder, noisy: Collection[str], ignored: Collection[str]) -> dict[str, list[str]]:
    groups = defaultdict[str, list[str]](list)
    for name in base.trainable_layout.by_name:
        if name in ignored:
            continue
        if name in base.fixed_tensors:
            groups["fixed head's weights"].append(name)
        elif is_batchnorm_statistic(name):
            groups["BatchNorm statistics"].append(name)
        else:
            groups["matrices, less their noise," if name in noisy else "weights"].append(name)
    return groups


def _squared_distance(base: BaseModelFolder, weights: Path, names: Iterable[str]) -> float:
    with base.open() as pretrained, base.open_weights(weights) as file:
        return sum(float(np.square(file.read(name) - pretrained.read(name), dtype=np.float64).sum()) for name in names)
