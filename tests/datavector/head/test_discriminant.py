import numpy as np
import pytest

from datavector.head.discriminant import average_with_discriminant
from datavector.head.linear import LinearHead
from datavector.head.ridge import (
    class_means,
    compute_feature_statistics,
    pool_balanced,
    pool_statistics,
    within_covariance,
)
from datavector.labels import Classes

CLASSES = Classes(("mild", "moderate", "severe", "absent"))
PRIOR = LinearHead(np.ones((4, 2), np.float32), np.float32([0, 0, 0, -5]), CLASSES)


def grades(counts, spread):
    """Classes whose means lie on a line, 1 apart."""
    labels = np.repeat(np.arange(len(counts)), counts)
    features = np.outer(labels, [1, 0]) + 5 + spread * np.random.default_rng(0).standard_normal((len(labels), 2))
    return features, labels, compute_feature_statistics(features, labels, len(CLASSES))


def test_middle_grade_that_ridge_masks_is_predicted():
    features, labels, statistics = grades([2000] * 3, spread=0.2)
    ridge = PRIOR.refit(statistics, penalty=0.1)
    head = average_with_discriminant(ridge, statistics)
    before, after = (np.mean(fit.logits(features[labels == 1]).argmax(axis=1) == 1) for fit in (ridge, head))
    assert before < 0.1
    assert after == pytest.approx(0.79, abs=0.03)  # within 0.25 of its mean: half of LDA's band
    np.testing.assert_array_equal(head.logits(features)[:, 3], ridge.logits(features)[:, 3])


@pytest.mark.parametrize("spread", [0, 1e-4])
def test_logits_stay_bounded_for_perfectly_separated_classes(spread):
    features, _, statistics = grades([10] * 3, spread)
    head = average_with_discriminant(PRIOR.refit(statistics, penalty=0.1), statistics)
    assert np.abs(head.logits(features)[:, :3]).max() < 3


def test_balanced_pooling_gives_each_class_the_same_share_of_the_covariance():
    screening = grades([1000], spread=0.1)[2]
    referral = grades([0, 20], spread=1)[2]
    balanced = pool_balanced([screening, referral])
    np.testing.assert_allclose(class_means(balanced), class_means(pool_statistics([screening, referral])))
    expected = (within_covariance(screening) + within_covariance(referral)) / 2
    np.testing.assert_allclose(within_covariance(balanced), expected)
