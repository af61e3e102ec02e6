"""The guarantee of guests: that it holds, and that it would be noticed if it did not."""

from __future__ import annotations

import math
import random
from collections import Counter
from itertools import pairwise

import numpy as np
import pytest

from bench.guarantee import attack
from datavector.differential_privacy import (
    FIXED_POINT_SCALE,
    auroc_from_mu,
    epsilon_from_mu,
    mu_from_auroc,
    noisy_clipped_sum,
    sample_discrete_gaussian,
)

DRAWS = 1000


@pytest.mark.parametrize(("promised", "looks"), [(0.7, 1), (0.7, 4), (0.9, 1)])
@pytest.mark.slow
def test_the_best_of_all_tests_reaches_what_was_promised_and_no_more(promised, looks):
    reached, error = attack(promised, DRAWS, looks=looks)
    assert abs(reached - promised) < 5 * error


def test_with_half_of_the_noise_the_promise_is_seen_to_be_broken():
    reached, error = attack(0.7, DRAWS, noise=0.5)
    assert reached > 0.7 + 5 * error


def test_the_figures_agree_with_each_other_and_with_their_definitions():
    for promised in (0.51, 0.6, 0.7, 0.9, 0.999):
        assert auroc_from_mu(mu_from_auroc(promised)) == pytest.approx(promised)
    assert [epsilon_from_mu(mu_from_auroc(promised)) for promised in (0.6, 0.7)] == pytest.approx(
        [1.377, 3.107], abs=0.001
    )
    places = np.arange(-12, 12, 1e-4)  # what is more likely with the patient than exp(epsilon) times without
    there, not_there = (np.exp(-((places - mean) ** 2) / 2) / math.sqrt(2 * math.pi) for mean in (0.7, 0))
    delta = np.maximum(there - math.e * not_there, 0).sum() * 1e-4
    assert epsilon_from_mu(0.7, delta) == pytest.approx(1.0, abs=1e-4)
    assert all(one < other for one, other in pairwise(epsilon_from_mu(distance) for distance in (0.1, 0.5, 1, 3, 9)))


@pytest.mark.parametrize(
    "values", [(3e9, -4e9), (math.nan, 1), (math.inf, 0), (1e200, 1e200), (0.6, 0.8), (0.70710678118, 0.70710678119)]
)
def test_no_patient_changes_the_sums_by_more_than_its_length(values, monkeypatch):
    monkeypatch.setattr("datavector.differential_privacy.sample_discrete_gaussian", lambda _: 0)
    others = [np.array([0.5, -0.25]), np.array([0.0, 1.0])]
    without, _ = noisy_clipped_sum(others, 2, 1.0)
    having, _ = noisy_clipped_sum([*others, np.array(values, dtype=float)], 2, 1.0)
    assert without.tolist() == [FIXED_POINT_SCALE / 2, 3 * FIXED_POINT_SCALE / 4]
    assert sum((having - without).tolist()[place] ** 2 for place in (0, 1)) <= FIXED_POINT_SCALE**2


def test_the_noise_is_a_discrete_gaussian():
    draws, deviation = 20_000, 2
    found = Counter(sample_discrete_gaussian(deviation) for _ in range(draws))
    weights = {value: math.exp(-(value**2) / (2 * deviation**2)) for value in range(-30, 31)}
    for value in range(-5, 6):
        expected = weights[value] / sum(weights.values())
        assert abs(found[value] / draws - expected) < 6 * math.sqrt(expected / draws)


def test_no_seed_repeats_the_noise():
    drawn = set()
    for _ in range(20):
        random.seed(0)
        np.random.seed(0)
        drawn.add(sample_discrete_gaussian(FIXED_POINT_SCALE))
    assert len(drawn) > 15
