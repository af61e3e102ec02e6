"""Sums over patients with a guarantee: nobody can tell better than stated whether a given patient is in them.

Each patient's values are cut to a fixed length, and noise is added that hides so much. docs/privacy.md has the proof.

The measure is the distance: that of two normal distributions of variance 1 which are as hard to tell apart as the sums
with and without a patient (Gaussian differential privacy, arXiv 1905.02383). Squares of distances add up.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Iterable
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

STEPS = 2**20  # of the grid on which sums lie, in a patient's length; so the noise differs little from a normal one
DELTA = 1e-5  # of `epsilon_at`

_NORMAL = NormalDist()


def distance_of(auroc: float) -> float:
    """The distance at which the best of all tests has this AUROC, which is above .5 and below 1."""
    return math.sqrt(2) * _NORMAL.inv_cdf(auroc)


def auroc_at(distance: float) -> float:
    """The AUROC of the best of all tests at a distance."""
    return _NORMAL.cdf(distance / math.sqrt(2))


def epsilon_at(distance: float, delta: float = DELTA) -> float:
    """The epsilon of (epsilon, delta)-differential privacy at a distance; infinite if that guarantees nothing."""
    if distance > 20:
        return math.inf
    low, high = 0.0, distance**2 / 2 + distance * 10  # delta is far smaller there
    for _ in range(60):
        middle = (low + high) / 2
        lost = math.exp(middle) * _NORMAL.cdf(-middle / distance - distance / 2)
        too_low = _NORMAL.cdf(-middle / distance + distance / 2) - lost > delta
        low, high = (middle, high) if too_low else (low, middle)
    return high


def sum_with_noise(
    patients: Iterable[NDArray[np.float64]], columns: int, distance: float
) -> tuple[NDArray[np.int64], int]:
    """Sums values over patients, so that the sums with and without any one of them have at most this distance.

    Args:
        patients: all values of each, shape (columns,), in units of a patient's length. Longer ones are cut to it.
    Returns:
        The sums, shape (columns,), and the standard deviation of the noise in each. Both are in STEPS of a length.
    """
    summed, deviation = np.zeros(columns, dtype=np.int64), math.ceil(STEPS / distance)
    for values in patients:
        summed += _cut(values)
    summed += [draw_noise(deviation) for _ in range(columns)]
    return summed, deviation


def _cut(values: NDArray[np.float64]) -> NDArray[np.int64]:
    """A patient's values on the grid. Their length, in whole numbers, is at most STEPS, whatever was computed."""
    length = math.hypot(*values)
    if not math.isfinite(length):
        return np.zeros(len(values), dtype=np.int64)
    steps = np.trunc(values / max(length, 1.0) * STEPS).astype(np.int64)
    while int(steps @ steps) > STEPS**2:  # by rounding
        steps -= np.sign(steps)
    return steps


# --- The discrete Gaussian (arXiv 2004.00010), in whole numbers: roundings would tell something ------------------


def draw_noise(deviation: int) -> int:
    """A whole number x with a probability proportional to exp(-x² / (2 deviation²)), from the system's generator."""
    scale = deviation + 1
    while True:
        proposed = _draw_laplace(scale)
        if _happens((abs(proposed) * scale - deviation**2) ** 2, 2 * (deviation * scale) ** 2):
            return proposed


def _draw_laplace(scale: int) -> int:
    """A whole number x with a probability proportional to exp(-|x| / scale)."""
    while True:
        rest, times = secrets.randbelow(scale), 0
        if not _happens(rest, scale):
            continue
        while _happens(1, 1):
            times += 1
        found = rest + scale * times
        if not secrets.randbelow(2):
            return found
        if found:  # else 0 would count twice
            return -found


def _happens(over: int, under: int) -> bool:
    """True with the probability exp(-over / under)."""
    while over > under:
        if not _happens(1, 1):
            return False
        over -= under
    tries = 1
    while secrets.randbelow(under * tries) < over:  # with the probability over / under / tries
        tries += 1
    return tries % 2 == 1
