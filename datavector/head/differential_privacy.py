"""The Gaussian mechanism for sums over patients, with patient-level differential privacy.

Each patient's values are clipped to an L2 norm of 1, and discrete Gaussian noise is added to their sum.

Privacy loss is measured as mu, of Gaussian differential privacy (GDP, arXiv 1905.02383): the outputs with and without a
patient are at least as hard to distinguish as N(0, 1) and N(mu, 1). Queries compose as sqrt(mu_1² + mu_2² + ...).

This proves the guarantee of docs/guests.md. A patient's contribution depends only on that patient's
manifest rows and images: each row is read, and each image processed, independently of all others.

1. Sensitivity. Each patient contributes one vector, however many images they have. It is clipped to an L2 norm of
   1 and rounded towards zero to multiples of 2^-20. The norm is checked in integers, so the sums with and without the
   patient differ by at most 1, whatever weights and projection the aggregator sends.
2. One query. Each number gets noise with standard deviation 1/mu. An attacker who knows all patients must still
   distinguish two normal distributions at most mu standard deviations apart. The likelihood-ratio test is optimal
   (Neyman-Pearson), and its AUROC is Φ(mu/√2).
3. Composition. Queries compose as above, even if chosen adaptively (arXiv 1905.02383). Each of
   four queries gets half of mu, which alone allows an AUROC of 0.603.
4. Post-processing. Nothing computed from the sums, such as a model, reveals more than they do.

The noise comes from the operating system's random generator, not from a seed. It is a discrete Gaussian on the same
grid (arXiv 2004.00010), so rounding leaks nothing. Per number, it differs from a rounded Gaussian by less than 10^-12.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Iterable
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

# Sums are fixed-point integers in which a norm of 1 is this many units. On so fine a grid, the discrete Gaussian
# differs little from a continuous one.
FIXED_POINT_SCALE = 2**20
DELTA = 1e-5  # The delta at which epsilon is reported.
MAX_MEANINGFUL_MU = 20  # A larger mu gives no protection, so its epsilon is reported as infinite.
BISECTION_ITERATIONS = 60

_NORMAL = NormalDist()


def mu_from_auroc(auroc: float) -> float:
    """Return the mu at which the optimal membership inference attack has this AUROC, between 0.5 and 1 exclusive."""
    return math.sqrt(2) * _NORMAL.inv_cdf(auroc)


def auroc_from_mu(mu: float) -> float:
    """Return the AUROC of the optimal membership inference attack under mu-GDP: Phi(mu / sqrt(2))."""
    return _NORMAL.cdf(mu / math.sqrt(2))


def epsilon_from_mu(mu: float, delta: float = DELTA) -> float:
    """Return the smallest epsilon for which mu-GDP implies (epsilon, delta)-DP, rounded up by bisection."""
    if mu > MAX_MEANINGFUL_MU:
        return math.inf
    low = 0.0
    high = mu**2 / 2 + mu * 10  # Here delta is below Phi(-10), about 1e-23.
    for _ in range(BISECTION_ITERATIONS):
        epsilon = (low + high) / 2
        if _delta_at(epsilon, mu) > delta:
            low = epsilon
        else:
            high = epsilon
    return high


def _delta_at(epsilon: float, mu: float) -> float:
    """Return the delta for which mu-GDP implies (epsilon, delta)-DP."""
    return _NORMAL.cdf(-epsilon / mu + mu / 2) - math.exp(epsilon) * _NORMAL.cdf(-epsilon / mu - mu / 2)


def noisy_clipped_sum(
    patient_vectors: Iterable[NDArray[np.float64]], num_values: int, mu: float
) -> tuple[NDArray[np.int64], int]:
    """Sum one vector per patient under mu-GDP.

    Args:
        patient_vectors: Each `(num_values,)`. Vectors with an L2 norm above 1 are clipped.

    Returns:
        The noisy sum `(num_values,)`, and the standard deviation of the noise in each value. Both are multiplied by
        `FIXED_POINT_SCALE`.
    """
    noise_std = math.ceil(FIXED_POINT_SCALE / mu)
    total = np.zeros(num_values, dtype=np.int64)
    for vector in patient_vectors:
        total += _clip_and_quantize(vector)
    total += [sample_discrete_gaussian(noise_std) for _ in range(num_values)]
    return total, noise_std


def _clip_and_quantize(vector: NDArray[np.float64]) -> NDArray[np.int64]:
    """Convert a vector to fixed point. The result's exact L2 norm is at most `FIXED_POINT_SCALE`, for any input."""
    norm = math.hypot(*vector)
    if not math.isfinite(norm):  # Such a patient contributes nothing. An error would reveal that patient's presence.
        return np.zeros(len(vector), dtype=np.int64)
    quantized = np.trunc(vector / max(norm, 1.0) * FIXED_POINT_SCALE).astype(np.int64)
    # Floating-point rounding can leave the norm slightly too large.
    while int(quantized @ quantized) > FIXED_POINT_SCALE**2:
        quantized -= np.sign(quantized)
    return quantized


# --- Exact samplers of Canonne, Kamath and Steinke (arXiv 2004.00010) --------------------------------------------
# They use only integer arithmetic, because floating-point rounding would leak information.


def sample_discrete_gaussian(sigma: int) -> int:
    """Sample an integer x with probability proportional to exp(-x² / (2 sigma²)), using the operating system's RNG.

    This is rejection sampling: a discrete Laplace proposal y of scale t is accepted with probability
    exp(-(|y| - sigma² / t)² / (2 sigma²)).
    """
    scale = sigma + 1
    while True:
        proposal = _sample_discrete_laplace(scale)
        if _bernoulli_exp((abs(proposal) * scale - sigma**2) ** 2, 2 * (sigma * scale) ** 2):
            return proposal


def _sample_discrete_laplace(scale: int) -> int:
    """Sample an integer x with probability proportional to exp(-|x| / scale)."""
    while True:
        remainder = secrets.randbelow(scale)
        if not _bernoulli_exp(remainder, scale):
            continue
        quotient = 0
        while _bernoulli_exp(1, 1):
            quotient += 1
        magnitude = remainder + scale * quotient
        is_positive = secrets.randbelow(2) == 0
        if is_positive:
            return magnitude
        if magnitude != 0:  # Reject -0, which would double the probability of 0.
            return -magnitude


def _bernoulli_exp(numerator: int, denominator: int) -> bool:
    """Return True with probability exp(-gamma), where gamma = numerator / denominator."""
    while numerator > denominator:  # exp(-gamma) = exp(-1) * exp(-(gamma - 1))
        if not _bernoulli_exp(1, 1):
            return False
        numerator -= denominator
    # For gamma <= 1, the first failing trial has an odd number with probability exp(-gamma) (the paper's algorithm 1).
    trial = 1
    while secrets.randbelow(denominator * trial) < numerator:  # Bernoulli(gamma / trial)
        trial += 1
    return trial % 2 == 1
