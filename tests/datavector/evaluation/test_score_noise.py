"""Noise on uploaded score histograms hides individual patients, and barely changes the reported metrics."""

import numpy as np
import pytest

from datavector.evaluation.patient_counts import PatientEvaluation, evaluate_logits, evaluate_subgroups, softmax
from datavector.evaluation.roc import BIN_EDGES, at_threshold, mean_auroc
from datavector.evaluation.score_noise import ScoreNoise
from datavector.labels import Classes
from datavector.wire.evaluation_reports import parse_evaluation, write_evaluation
from datavector.wire.names import EvaluationReport

NOISE = ScoreNoise(seed=1)


def sample_patients(counts: list[int], seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Labels, and logits that separate the classes moderately."""
    labels = np.repeat(np.arange(len(counts)), counts)
    return labels, 2 * np.eye(len(counts))[labels] + np.random.default_rng(seed).normal(
        0, 1.5, (len(labels), len(counts))
    )


def test_noise_moves_most_scores_to_another_bin():
    labels, logits = sample_patients([100, 100, 100])
    probabilities = softmax(logits, 3)
    exact, noisy = (
        np.searchsorted(BIN_EDGES, scores) for scores in (probabilities, NOISE.apply(probabilities, labels, 3))
    )
    assert (exact != noisy).mean() > 0.8


def test_noise_barely_changes_reported_metrics():
    labels, logits = sample_patients([2000, 2000, 2000])
    exact, noisy = (evaluate_logits(labels, logits, noise=noise) for noise in (None, NOISE))
    assert not np.array_equal(noisy.scores, exact.scores)
    np.testing.assert_array_equal(noisy.confusion, exact.confusion)
    assert mean_auroc(noisy.scores).value == pytest.approx(mean_auroc(exact.scores).value, abs=0.004)
    points = [at_threshold(*results.scores[0], 0.2) for results in (exact, noisy)]
    assert points[1].sensitivity.value == pytest.approx(points[0].sensitivity.value, abs=0.015)
    assert points[1].specificity.value == pytest.approx(points[0].specificity.value, abs=0.015)
    gaps = [np.abs(results.bins[:, 1] - results.bins[:, 2]).sum() / len(labels) for results in (exact, noisy)]
    assert gaps[1] == pytest.approx(gaps[0], abs=0.004), "the reliability diagram hardly moves"


def test_noise_is_deterministic_per_seed():
    labels, logits = sample_patients([20, 20])
    first, repeated, other = (evaluate_logits(labels, logits, noise=ScoreNoise(seed)).scores for seed in (1, 1, 2))
    assert np.array_equal(first, repeated)
    assert not np.array_equal(first, other)


def test_noisy_binary_probabilities_sum_to_one():
    labels, logits = sample_patients([20, 20])
    np.testing.assert_allclose(NOISE.apply(softmax(logits, 2), labels, 2).sum(axis=1), 1)


def test_noise_leaves_saturated_scores_and_single_patients_unchanged():
    scores = NOISE.apply(np.array([[1.0, 0.0], [1.0, 0.0], [0.3, 0.7]]), np.array([0, 0, 1]), 2)
    np.testing.assert_allclose(scores, [[1, 0], [1, 0], [0.3, 0.7]], atol=1e-6)


def test_suppressed_class_does_not_affect_noisy_results():
    labels, logits = sample_patients([20, 20, 3])
    without_rare, with_rare = (
        evaluate_logits(labels[:end], logits[:end], min_patients=5, noise=NOISE) for end in (40, 43)
    )
    np.testing.assert_array_equal(with_rare.scores, without_rare.scores)
    np.testing.assert_array_equal(with_rare.bins, without_rare.bins)


def test_noisy_subgroup_histograms_sum_to_overall_histogram():
    labels, logits = sample_patients([20, 20, 20])
    attributes = [{"sex": ("female", "male")[number % 2]} for number in range(len(labels))]
    subgroups = evaluate_subgroups(labels, logits, (), attributes, 5, NOISE)
    np.testing.assert_array_equal(sum(subgroups.values()), evaluate_logits(labels, logits, noise=NOISE).scores)


def test_nonempty_reliability_bins_have_at_least_20_patients():
    counts = evaluate_logits(*sample_patients([25, 25, 20]), noise=NOISE).bins[:, 0]
    assert counts.sum() == 70
    assert counts[counts > 0].min() >= 20


def test_noisy_results_with_rare_classes_are_valid_on_the_wire():
    results = evaluate_logits(*sample_patients([20, 20, 3, 4]), min_patients=5, noise=NOISE)
    report = EvaluationReport()
    write_evaluation(report, PatientEvaluation(results))
    received = parse_evaluation(report, Classes("abcd")).counts
    assert received.rare_classes.correct_and_total[1] == 7
    np.testing.assert_array_equal(received.scores, results.scores)


def test_growing_test_set_does_not_average_the_noise_out():
    def remaining_noise(seeds):
        """The spread of 50 patients' noise, averaged over evaluations with ever more patients in front of them."""
        errors = []
        for added, seed in enumerate(seeds):
            keys = np.arange(50 + added)[::-1]
            logits = np.random.default_rng(0).normal(size=(100, 2))[keys]
            noisy = ScoreNoise(seed, keys=keys.tolist()).apply(softmax(logits, 2), np.zeros_like(keys), 2)
            errors.append((np.diff(np.log(noisy)) - np.sqrt(1 - NOISE.share**2) * np.diff(logits))[-50:])
        return np.mean(errors, axis=0).std() / errors[0].std()

    assert remaining_noise([1] * 25) > 0.9
    assert remaining_noise(range(25)) < 0.3
