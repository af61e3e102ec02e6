"""Results are left out if they are clearly worse than chance, and not if they are merely poor."""

import math

import numpy as np
import pytest

from datavector.evaluation.contradictions import _fisher_exact, find_contradicted_classes
from datavector.evaluation.patient_counts import evaluate_logits

LABELS = np.repeat([0, 1, 2], [300, 15, 15])


def test_swap_of_two_rare_classes_that_resemble_each_other_is_found():
    logits = np.array([[5, 0, 0], [0, 5, 3], [0, 3, 5]])[LABELS] + np.random.default_rng(0).normal(size=(330, 3))
    assert find_contradicted_classes(evaluate_logits(LABELS, logits)) == ()
    assert find_contradicted_classes(evaluate_logits(np.array([0, 2, 1])[LABELS], logits)) == (1, 2)


def test_inverted_finding_is_found():
    present = np.random.default_rng(0).integers(2, size=(40, 2))
    logits = np.stack([1 - present, present], axis=2).reshape(40, 4).astype(float)
    assert find_contradicted_classes(evaluate_logits(present ^ [0, 1], logits)) == (1,)


def test_model_that_guesses_is_rarely_contradicted():
    guesses = np.random.default_rng(0).normal(size=(200, 330, 3))
    assert np.mean([bool(find_contradicted_classes(evaluate_logits(LABELS, logits))) for logits in guesses]) <= 0.06


def test_bound_is_close_to_the_exact_tail():
    exact = sum(math.comb(20, hits) * math.comb(20, 18 - hits) for hits in range(5)) / math.comb(40, 18)
    assert exact <= _fisher_exact([[4, 16], [14, 6]]) == pytest.approx(exact, rel=0.01)
