"""Differentially private feature statistics: per-patient clipping, and weighting by noise level."""

from __future__ import annotations

import numpy as np
import pytest

from datavector.head.differential_privacy import FIXED_POINT_SCALE, mu_from_auroc
from datavector.head.private_statistics import (
    COUNT_WEIGHT,
    FEATURE_WEIGHT,
    ClippingFrame,
    NoisyStatistics,
    compute_noisy_statistics,
    to_effective_statistics,
)
from datavector.head.ridge import compute_row_statistics, pool_statistics

CENTRES = np.array([[4.0, 0, 1], [-2, 3, 1], [-2, -3, 1]])


def random_features(patients: int, seed: int, *, classes: int = 3) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(seed)
    labels = rng.integers(classes, size=patients)
    return CENTRES[labels] + rng.normal(size=(patients, 3)), labels


@pytest.fixture
def no_noise(monkeypatch):
    """Disable the DP noise, so that statistics can be compared exactly."""
    monkeypatch.setattr("datavector.head.differential_privacy.sample_discrete_gaussian", lambda _: 0)


def noisy_statistics(features, labels, patients, **changes) -> NoisyStatistics:
    frame = ClippingFrame(np.zeros(3), 10.0)
    return compute_noisy_statistics(
        np.array(features, dtype=float), np.array(labels), patients, frame, 3, 3, 1.0, **changes
    )


def test_patient_with_500_images_contributes_like_patient_with_one(no_noise):
    one_image = noisy_statistics([[3, 0, 1]], [1], ["a"])
    many_images = noisy_statistics([[3, 0, 1]] * 500, [1] * 500, ["a"] * 500)
    np.testing.assert_allclose(many_images.sums, one_image.sums, atol=1)
    assert many_images.counts.tolist() == one_image.counts.tolist() == [0, int(COUNT_WEIGHT * FIXED_POINT_SCALE), 0]
    np.testing.assert_allclose(
        one_image.sums[1] / FIXED_POINT_SCALE, FEATURE_WEIGHT * np.array([0.3, 0, 0.1]), atol=1e-5
    )


def test_patient_weight_is_split_between_classes_of_their_images(no_noise):
    statistics = noisy_statistics([[3, 0, 1], [0, 3, 1]], [0, 2], ["a", "a"])
    np.testing.assert_allclose(
        statistics.counts / FIXED_POINT_SCALE, [COUNT_WEIGHT / 2, 0, COUNT_WEIGHT / 2], atol=1e-5
    )


def test_dp_statistics_are_exactly_additive_over_patients(no_noise):
    features, labels = random_features(40, 7)
    features[3] = np.nan
    patients = [f"patient {index // 2}" for index in range(40)]

    def counts_and_sums(indices: list[int]) -> np.ndarray:
        statistics = noisy_statistics(features[indices], labels[indices], [patients[index] for index in indices])
        return np.insert(statistics.sums, 0, statistics.counts, axis=1)

    per_patient = [counts_and_sums([first, first + 1]) for first in range(0, 40, 2)]
    np.testing.assert_array_equal(counts_and_sums(list(range(40))), np.sum(per_patient, axis=0))


def test_noise_free_dp_statistics_equal_statistics_of_clipped_features(no_noise):
    features, labels = random_features(300, 1)
    frame = ClippingFrame.fit(features.astype(np.float32), labels)
    exact_statistics = compute_row_statistics(*random_features(300, 2), 3)
    noisy = compute_noisy_statistics(features, labels, [str(index) for index in range(300)], frame, 3, 3, 1.0)
    effective, mean_noise_std = to_effective_statistics(
        NoisyStatistics(noisy.counts, noisy.sums, 1), frame, exact_statistics, 3
    )
    np.testing.assert_allclose(effective.counts, np.bincount(labels), rtol=1e-3)
    distances = np.linalg.norm(features - frame.centre, axis=1, keepdims=True)
    clipped = frame.centre + (features - frame.centre) / np.maximum(distances / frame.radius, 1)
    np.testing.assert_allclose(effective.sums, compute_row_statistics(clipped, labels, 3).sums, rtol=1e-3, atol=0.1)
    assert (mean_noise_std < 1e-4).all()


def test_dp_participant_weight_falls_with_noise_and_is_zero_for_class_that_others_lack():
    features, labels = random_features(400, 3)
    exact_statistics = pool_statistics(
        [compute_row_statistics(*random_features(300, seed, classes=2), 3) for seed in (4, 5)]
    )
    frame = ClippingFrame.fit(features.astype(np.float32), labels)
    weights = []
    for auroc_bound in (0.9, 0.7, 0.55):
        noisy = compute_noisy_statistics(
            features, labels, [str(index) for index in range(400)], frame, 3, 3, mu_from_auroc(auroc_bound)
        )
        effective, _ = to_effective_statistics(noisy, frame, exact_statistics, 3)
        assert effective.counts[2] == 0
        weights.append(effective.counts.sum())
    assert 270 > weights[0] > weights[1] > weights[2]


@pytest.mark.parametrize("features", [np.zeros((0, 3)), np.ones((5, 3)), np.full((5, 3), np.nan)])
def test_clipping_frame_is_none_for_empty_constant_or_nan_features(features):
    assert ClippingFrame.fit(features, np.zeros(len(features), dtype=int)) is None
