"""The Gaussian mechanism: privacy accounting, and an empirical audit with a negative control."""

from __future__ import annotations

import math
import random
from collections import Counter
from itertools import pairwise

import numpy as np
import pytest

from bench.privacy.guarantee import attack
from datavector.head.differential_privacy import (
    FIXED_POINT_SCALE,
    auroc_from_mu,
    epsilon_from_mu,
    mu_from_auroc,
    noisy_clipped_sum,
    sample_discrete_gaussian,
)

DRAWS = 1000


@pytest.mark.parametrize(("auroc_bound", "queries"), [(0.7, 1), (0.7, 4), (0.9, 1)])
def test_optimal_membership_attack_matches_the_auroc_bound(auroc_bound, queries):
    attack_auroc, standard_error = attack(auroc_bound, DRAWS, looks=queries)
    assert abs(attack_auroc - auroc_bound) < 5 * standard_error


def test_membership_attack_exceeds_the_auroc_bound_with_half_the_noise():
    attack_auroc, standard_error = attack(0.7, DRAWS, noise=0.5)
    assert attack_auroc > 0.7 + 5 * standard_error


def test_auroc_mu_and_epsilon_conversions_match_their_definitions():
    for auroc_bound in (0.51, 0.6, 0.7, 0.9, 0.999):
        assert auroc_from_mu(mu_from_auroc(auroc_bound)) == pytest.approx(auroc_bound)
    assert [epsilon_from_mu(mu_from_auroc(auroc_bound)) for auroc_bound in (0.6, 0.7)] == pytest.approx(
        [1.377, 3.107], abs=0.001
    )
    grid = np.arange(-12, 12, 1e-4)  # delta is the hockey-stick divergence between the two Gaussians
    density_with, density_without = (np.exp(-((grid - mean) ** 2) / 2) / math.sqrt(2 * math.pi) for mean in (0.7, 0))
    delta = np.maximum(density_with - math.e * density_without, 0).sum() * 1e-4
    assert epsilon_from_mu(0.7, delta) == pytest.approx(1.0, abs=1e-4)
    assert all(smaller < larger for smaller, larger in pairwise(epsilon_from_mu(mu) for mu in (0.1, 0.5, 1, 3, 9)))


@pytest.mark.parametrize(
    "values", [(3e9, -4e9), (math.nan, 1), (math.inf, 0), (1e200, 1e200), (0.6, 0.8), (0.70710678118, 0.70710678119)]
)
def test_clipping_bounds_the_l2_sensitivity_of_the_sum(values, monkeypatch):
    monkeypatch.setattr("datavector.head.differential_privacy.sample_discrete_gaussian", lambda _: 0)
    others = [np.array([0.5, -0.25]), np.array([0.0, 1.0])]
    sum_without, _ = noisy_clipped_sum(others, 2, 1.0)
    sum_with, _ = noisy_clipped_sum([*others, np.array(values, dtype=float)], 2, 1.0)
    assert sum_without.tolist() == [FIXED_POINT_SCALE / 2, 3 * FIXED_POINT_SCALE / 4]
    assert sum((sum_with - sum_without).tolist()[axis] ** 2 for axis in (0, 1)) <= FIXED_POINT_SCALE**2


def test_noise_follows_discrete_gaussian_distribution():
    draws, deviation = 20_000, 2
    histogram = Counter(sample_discrete_gaussian(deviation) for _ in range(draws))
    weights = {value: math.exp(-(value**2) / (2 * deviation**2)) for value in range(-30, 31)}
    for value in range(-5, 6):
        expected = weights[value] / sum(weights.values())
        assert abs(histogram[value] / draws - expected) < 6 * math.sqrt(expected / draws)


def test_dp_noise_is_not_reproducible_from_global_seeds():
    samples = set()
    for _ in range(20):
        random.seed(0)
        np.random.seed(0)
        samples.add(sample_discrete_gaussian(FIXED_POINT_SCALE))
    assert len(samples) > 15
