"""Hospitals send statistics in different numbers of leading dimensions, and the aggregator pools them."""

import numpy as np
import pytest

from datavector.head.nested_statistics import (
    allowed_dimensions,
    impute_missing_dimensions,
    leading_dimensions,
    pad,
    without_padding,
)
from datavector.head.ridge import FeatureStatistics, class_means, compute_feature_statistics
from datavector.wire.evaluation_reports import from_statistics_message, to_statistics_message

CLASSES, DIMENSIONS = 3, 6


def random_statistics(images: int, seed: int, classes: tuple[int, ...] = (0, 1, 2)) -> FeatureStatistics:
    """Statistics of correlated features, from one population."""
    population = np.random.default_rng(0)
    centres = population.normal(5, 2, (CLASSES, DIMENSIONS))
    mixing = population.normal(0, 0.5, (DIMENSIONS, DIMENSIONS))
    rng = np.random.default_rng(seed)
    labels = rng.choice(classes, images)
    return compute_feature_statistics(centres[labels] + rng.normal(size=(images, DIMENSIONS)) @ mixing, labels, CLASSES)


def assert_equal(actual: FeatureStatistics, expected: FeatureStatistics) -> None:
    for name, values in vars(expected).items():
        np.testing.assert_allclose(getattr(actual, name), values, rtol=1e-9)


@pytest.mark.parametrize(
    ("images", "dimensions"), [(7, 0), (8, 1), (16, 2), (99, 4), (100, 5), (200, 7), (600, 12), (10**6, 100)]
)
def test_d_projection_dimensions_require_4_d_squared_images(images, dimensions):
    assert allowed_dimensions(images) == dimensions


@pytest.mark.parametrize(("patients", "dimensions"), [(3, 0), (23, 2), (99, 4), (100, 5), (348, 9)])
def test_d_projection_dimensions_require_4_d_squared_patients(patients, dimensions):
    assert allowed_dimensions(348, patients=patients) == dimensions


def test_images_per_dimension_counts_images_even_if_patients_are_known():
    assert allowed_dimensions(600, 100, patients=300) == 6


def test_images_per_dimension_can_only_tighten_the_limit():
    assert [allowed_dimensions(600, images) for images in (1, 8, 100)] == [12, 12, 6]


@pytest.mark.parametrize("dimensions", [1, 4, DIMENSIONS])
def test_padded_statistics_round_trip_through_the_wire(dimensions):
    disclosed = leading_dimensions(random_statistics(40, 1), dimensions)
    received = from_statistics_message(to_statistics_message(pad(disclosed, DIMENSIONS)), DIMENSIONS, [40] * CLASSES)
    assert received.dimensions == DIMENSIONS
    assert_equal(without_padding(received), disclosed)


def test_statistics_message_may_have_fewer_dimensions_than_the_projection():
    disclosed = leading_dimensions(random_statistics(40, 1), 2)
    assert_equal(from_statistics_message(to_statistics_message(disclosed), DIMENSIONS, [40] * CLASSES), disclosed)


def test_imputation_leaves_statistics_of_equal_dimension_unchanged():
    participants = [random_statistics(40, 1), random_statistics(50, 2)]
    assert impute_missing_dimensions(participants, CLASSES) == participants


def test_imputation_keeps_the_disclosed_dimensions_and_estimates_the_others():
    full_statistics = [random_statistics(10**5, 1, (0, 1)), random_statistics(10**5, 2), random_statistics(10**5, 3)]
    disclosed = [
        leading_dimensions(full, length) for full, length in zip(full_statistics, (2, 4, DIMENSIONS), strict=True)
    ]
    for completed, sent, full in zip(
        impute_missing_dimensions(disclosed, CLASSES), disclosed, full_statistics, strict=True
    ):
        assert_equal(leading_dimensions(completed, sent.dimensions), sent)
        is_present = full.counts > 0
        np.testing.assert_allclose(class_means(completed)[is_present], class_means(full)[is_present], atol=0.15)
        np.testing.assert_allclose(completed.second, full.second, rtol=0.06)


def test_imputed_statistics_stay_valid_if_larger_participants_lack_a_class():
    small = leading_dimensions(random_statistics(100, 1), 2)
    large = random_statistics(1000, 2, (0, 1))
    completed, _ = impute_missing_dimensions([small, large], CLASSES)
    assert_equal(leading_dimensions(completed, 2), small)
    from_statistics_message(to_statistics_message(completed), DIMENSIONS, [100] * CLASSES)  # raises if inconsistent
