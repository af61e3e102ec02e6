"""Screening of hospitals whose feature statistics contradict the reference set."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from aggregator.pipeline.screening import find_contradicting_hospitals
from datavector.head.differential_privacy import mu_from_auroc
from datavector.head.private_statistics import ClippingFrame, compute_noisy_statistics, to_effective_statistics
from datavector.head.ridge import compute_feature_statistics, solve_ridge_head
from datavector.labels import Classes

CLASSES, FEATURES, TRIALS = 3, 6, 300


def sample_features(
    rng: np.random.Generator, images: int, separation: float
) -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Sample `images` Gaussian feature vectors per class. The classes overlap less as `separation` grows."""
    labels = np.arange(CLASSES * images) % CLASSES
    centres = separation * np.eye(CLASSES, FEATURES)
    return (centres[labels] + rng.normal(size=(len(labels), FEATURES))).astype(np.float32), labels


def exclusion_rate(reference_images: int, *, swapped: bool, separation: float = 1.2) -> float:
    """Return how often a hospital with 40 images per class is excluded. `swapped` swaps two of its labels."""
    rng = np.random.default_rng(0)
    excluded = 0
    for _ in range(TRIALS):
        features, labels = sample_features(rng, reference_images, separation)
        zero_weight = np.zeros((CLASSES, FEATURES), np.float32)
        weight, _ = solve_ridge_head(
            compute_feature_statistics(features, labels, CLASSES), zero_weight, zero_weight[:, 0], penalty=0.3
        )
        local_features, true_labels = sample_features(rng, 40, separation)
        reported_labels = np.array([1, 0, 2])[true_labels] if swapped else true_labels
        statistics = {"north": compute_feature_statistics(local_features, reported_labels, CLASSES)}
        excluded += bool(find_contradicting_hospitals(weight, features, labels, statistics, Classes("abc")))
    return excluded / TRIALS


def test_honest_hospital_is_rarely_excluded_even_with_small_reference_set():
    assert exclusion_rate(10, swapped=False) < 0.01
    assert exclusion_rate(60, swapped=False) < 0.01
    assert exclusion_rate(10, swapped=False, separation=0.9) < 0.05


def test_hospital_with_swapped_labels_is_excluded():
    assert exclusion_rate(10, swapped=True) > 0.9
    assert exclusion_rate(60, swapped=True) > 0.99


def guest_exclusion_rate(patients: int, *, swapped: bool) -> float:
    """Return how often a guest with `patients` patients per class and DP feature statistics is excluded."""
    rng = np.random.default_rng(0)
    excluded = 0
    classes = Classes("abc")
    for _ in range(TRIALS // 6):
        features, labels = sample_features(rng, 60, 1.2)
        zero_weight = np.zeros((CLASSES, FEATURES), np.float32)
        reference_statistics = compute_feature_statistics(features, labels, CLASSES)
        weight, _ = solve_ridge_head(reference_statistics, zero_weight, zero_weight[:, 0], penalty=0.3)
        local_features, true_labels = sample_features(rng, patients, 1.2)
        reported_labels = np.array([1, 0, 2])[true_labels] if swapped else true_labels
        frame = ClippingFrame.fit(features, labels)
        assert frame
        patient_ids = [str(index) for index in range(len(local_features))]
        noisy_statistics = compute_noisy_statistics(
            local_features, reported_labels, patient_ids, frame, CLASSES, CLASSES, mu_from_auroc(0.7)
        )
        effective, noise = to_effective_statistics(noisy_statistics, frame, reference_statistics, CLASSES)
        excluded += bool(
            find_contradicting_hospitals(weight, features, labels, {"east": effective}, classes, {"east": noise})
        )
    return excluded / (TRIALS // 6)


def test_guest_is_excluded_for_swapped_labels_but_not_for_dp_noise():
    assert guest_exclusion_rate(30, swapped=False) < 0.05
    assert guest_exclusion_rate(400, swapped=False) < 0.05
    assert guest_exclusion_rate(400, swapped=True) > 0.9


def rare_class_exclusion_rate(*, swapped: bool, sampling_error: bool) -> float:
    """Return how often a hospital with 300 images of one class and 5 of an overlapping class is excluded."""
    rng = np.random.default_rng(0)
    excluded = 0
    for _ in range(TRIALS):
        features, labels = sample_features(rng, 60, 0.8)
        zero_weight = np.zeros((CLASSES, FEATURES), np.float32)
        weight, _ = solve_ridge_head(
            compute_feature_statistics(features, labels, CLASSES), zero_weight, zero_weight[:, 0], penalty=0.3
        )
        images, true_labels = sample_features(rng, 300, 0.8)
        selected = np.concatenate([np.flatnonzero(true_labels == 0), np.flatnonzero(true_labels == 1)[:5]])
        statistics = {
            "north": compute_feature_statistics(
                images[selected], 1 - true_labels[selected] if swapped else true_labels[selected], CLASSES
            )
        }
        excluded += bool(
            find_contradicting_hospitals(
                weight, features, labels, statistics, Classes("abc"), sampling_error=sampling_error
            )
        )
    return excluded / TRIALS


def test_sampling_error_allowance_spares_rare_class_but_still_detects_swapped_labels():
    assert rare_class_exclusion_rate(swapped=False, sampling_error=False) > 0.03
    assert rare_class_exclusion_rate(swapped=False, sampling_error=True) < 0.015
    assert rare_class_exclusion_rate(swapped=True, sampling_error=True) > 0.95
