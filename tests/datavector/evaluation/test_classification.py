import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from datavector.evaluation.classification import (
    accuracy,
    accuracy_margins,
    balanced_accuracy,
    confusion_matrix,
    reliability_bins,
)
from datavector.evaluation.roc import quantize_scores

PAIRS = st.lists(st.tuples(st.integers(0, 3), st.integers(0, 3)), min_size=1)


def confusion(pairs: list[tuple[int, int]]) -> np.ndarray:
    labels, predictions = zip(*pairs, strict=True)
    return confusion_matrix(labels, predictions, 4)


def test_confusion_matrix_rows_are_labels_and_columns_are_predictions() -> None:
    assert confusion_matrix([0, 0, 1, 2], [0, 1, 1, 0], 3).tolist() == [[1, 1, 0], [0, 1, 0], [1, 0, 0]]


def test_metrics_match_hand_computed_values() -> None:
    matrix = np.array([[8, 2, 0], [1, 3, 0], [0, 0, 0]])
    assert accuracy(matrix) == 11 / 14
    assert balanced_accuracy(matrix) == pytest.approx((0.8 + 0.75) / 2)


def test_accuracy_of_empty_confusion_matrix_is_nan() -> None:
    empty = confusion_matrix([], [], 3)
    assert empty.shape == (3, 3)
    assert math.isnan(accuracy(empty))
    assert math.isnan(balanced_accuracy(empty))


@pytest.mark.parametrize(("labels", "predictions"), [([0, 3], [0, 0]), ([0, 0], [0, -1]), ([0], [0, 1])])
def test_confusion_matrix_rejects_out_of_range_labels_and_unequal_lengths(
    labels: list[int], predictions: list[int]
) -> None:
    with pytest.raises(ValueError, match=r"classes|shape"):
        confusion_matrix(labels, predictions, 3)


@given(PAIRS, PAIRS)
def test_confusion_matrices_of_hospitals_sum_to_pooled_matrix(
    north: list[tuple[int, int]], south: list[tuple[int, int]]
) -> None:
    assert (confusion(north) + confusion(south) == confusion(north + south)).all()


@given(PAIRS)
def test_accuracies_match_reference_implementation(pairs: list[tuple[int, int]]) -> None:
    matrix = confusion(pairs)
    recalls = [
        np.mean([prediction == label for label, prediction in pairs if label == class_index])
        for class_index in sorted({label for label, _ in pairs})
    ]
    assert accuracy(matrix) == pytest.approx(np.mean([label == prediction for label, prediction in pairs]))
    assert balanced_accuracy(matrix) == pytest.approx(np.mean(recalls))


def test_reliability_bins_sum_samples_correct_predictions_and_confidence():
    probabilities = [[0.95, 0.05], [0.55, 0.45], [0.1, 0.9], [1.0, 0.0]]
    bins = reliability_bins([0, 1, 1, 1], probabilities)
    assert bins[9].tolist() == pytest.approx([3, 2, quantize_scores([0.95, 0.9, 1]).sum()])
    assert bins[5].tolist() == pytest.approx([1, 0, 0.55], abs=0.03)
    assert bins[:, 0].sum() == 4
    assert not reliability_bins([], np.zeros((0, 2))).any()


def test_accuracy_margins_are_binomial_and_wide_for_small_samples():
    matrix = np.array([[8, 2, 0], [1, 3, 0], [0, 0, 0]])
    variances = [
        proportion * (1 - proportion) / images for proportion, images in ((10 / 14, 10), (5 / 8, 4), (13 / 18, 14))
    ]
    assert accuracy_margins(matrix) == pytest.approx(
        (1.96 * variances[2] ** 0.5, 1.96 * (variances[0] + variances[1]) ** 0.5 / 2)
    )
    assert accuracy_margins(np.diag([5, 5]))[1] > 0.1 > accuracy_margins(np.diag([500, 500]))[1] > 0
    assert all(map(math.isfinite, accuracy_margins(np.zeros((3, 3), np.int64))))
