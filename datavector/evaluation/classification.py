"""Classification metrics from confusion matrices, which can be summed across hospitals without sharing images.

`datavector.labels` explains softmax groups and `softmax_size`. "Images" stands for whatever was counted, usually
patients.
"""

import math
from collections.abc import Callable

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.evaluation.roc import quantize_scores

Confusion = NDArray[np.int64]
WeightedConfusion = NDArray[np.int64] | NDArray[np.float64]  # a confusion matrix whose counts may be fractional


def cap_sample_counts(images: ArrayLike) -> NDArray[np.float64]:
    """Cap each hospital's claimed sample count at the sum of all other hospitals' counts.

    A hospital that overstates its size thus gets at most half of the total. A count is not capped if all others are 0.

    Args:
        images: shape (hospitals,), or (hospitals, columns) to cap every column separately.
    """
    claimed = np.asarray(images, dtype=np.float64)
    of_other_hospitals = claimed.sum(axis=0) - claimed
    return np.where(of_other_hospitals > 0, np.minimum(claimed, of_other_hospitals), claimed)


def confusion_matrix(labels: ArrayLike, predictions: ArrayLike, classes: int) -> Confusion:
    """Count images by true class (row) and predicted class (column).

    Args:
        labels, predictions: integers in 0..classes-1, shape (images,).
    Returns:
        int64, shape (classes, classes).
    """
    rows = np.asarray(labels, dtype=np.int64)
    columns = np.asarray(predictions, dtype=np.int64)
    if rows.shape != columns.shape or rows.ndim != 1:
        raise ValueError(f"labels have shape {rows.shape}, predictions {columns.shape}")
    for values in (rows, columns):
        if values.size and not 0 <= values.min() <= values.max() < classes:
            raise ValueError(f"values reach from {values.min()} to {values.max()}, but there are {classes} classes")
    return np.bincount(rows * classes + columns, minlength=classes * classes).reshape(classes, classes)


def accuracy(confusion: WeightedConfusion) -> float:
    """Return the fraction of correct predictions; NaN without images."""
    return float(np.trace(confusion) / confusion.sum()) if confusion.any() else math.nan


def balanced_accuracy(confusion: WeightedConfusion) -> float:
    """Mean sensitivity of the classes that have images; NaN without images."""
    support = confusion.sum(axis=1)
    present = support > 0
    return float(np.mean(np.diag(confusion)[present] / support[present])) if present.any() else math.nan


CONFIDENCE_BINS = 10  # confidence bins of the reliability diagram


def reliability_bins(labels: ArrayLike, probabilities: ArrayLike, group_size: int = 1) -> NDArray[np.float64]:
    """Compute the bins of a reliability diagram (arXiv 1706.04599).

    Args:
        labels: integers, shape (images,).
        probabilities: shape (images, classes).
        group_size: for privacy, images of similar confidence form groups of at least this size, or else a single group.
            Each counts with the mean confidence of its group (microaggregation).
    Returns:
        float64, shape (CONFIDENCE_BINS, 3), for equally wide bins: the number of images, the number of correct
            predictions, and the sum of the confidences, which `quantize_scores` has coarsened for privacy.
    """
    truth = np.asarray(labels, dtype=np.int64)
    scores = np.asarray(probabilities, dtype=np.float64)
    bins = np.zeros((CONFIDENCE_BINS, 3))
    if len(truth):
        confidence = scores.max(axis=1)
        if group_size > 1:
            for group in np.array_split(np.argsort(confidence), max(len(truth) // group_size, 1)):
                confidence[group] = confidence[group].mean()
        is_correct = scores.argmax(axis=1) == truth
        bin_indices = np.clip((confidence * CONFIDENCE_BINS).astype(np.int64), 0, CONFIDENCE_BINS - 1)
        np.add.at(bins, bin_indices, np.stack([np.ones(len(truth)), is_correct, quantize_scores(confidence)], axis=1))
    return bins


def accuracy_margins(confusion: WeightedConfusion) -> tuple[float, float]:
    """Return the half-widths of the 95% confidence intervals of accuracy and balanced accuracy.

    The intervals are binomial. Two correct and two wrong predictions are added to each proportion, but not to its
    sample size, so a small sample never has zero variance. Over 200 small training runs, 94 to 98% of the intervals
    contained the true value.
    """
    support = confusion.sum(axis=1)
    correct = np.diag(confusion).astype(np.float64)
    present = support > 0
    variances = _variance(correct[present], support[present])
    balanced_std = math.sqrt(variances.sum()) / max(int(present.sum()), 1)
    return proportion_margin(correct.sum(), float(support.sum())), 1.96 * balanced_std


def proportion_margin(correct: float, images: float) -> float:
    """Return the half-width of the 95% confidence interval of the proportion `correct / images`."""
    return 1.96 * math.sqrt(float(_variance(np.asarray(correct), np.asarray(images))))


def _variance(correct: WeightedConfusion, images: WeightedConfusion) -> NDArray[np.float64]:
    """Return the binomial variance of `correct / images`, with add-two smoothing of the proportion."""
    proportions = (correct + 2) / (images + 4)
    return np.asarray(proportions * (1 - proportions) / np.maximum(images, 1))


def split_by_softmax_group(confusion: WeightedConfusion, softmax_size: int) -> WeightedConfusion:
    """Split a confusion matrix into one block per softmax group: shape (groups, softmax_size, softmax_size)."""
    groups = np.arange(len(confusion)).reshape(-1, softmax_size)
    return confusion[groups[:, :, None], groups[:, None, :]]


def mean_accuracy_margins(
    confusion: WeightedConfusion, softmax_size: int, combine: Callable[[NDArray[np.float64]], float] = np.mean
) -> tuple[float, float]:
    """Return the half-widths of the 95% confidence intervals of accuracy and balanced accuracy, also if multi-label.

    Args:
        combine: joins the findings' half-widths. Their mean holds however the findings' errors are correlated, which
            suits a guard that must raise no false alarm. For eight findings it is over twice too wide.
    """
    blocks = [block for block in split_by_softmax_group(confusion, softmax_size) if block.any()]
    overall, balanced = np.transpose([accuracy_margins(block) for block in blocks or [confusion]])
    return float(combine(overall)), float(combine(balanced))


def format_with_margin(value: float | None, margin: float | None) -> str:
    """Format a proportion and its confidence interval of half-width `margin`, such as "91.2 % (86 to 96)"."""
    if value is None or margin is None:
        return "only one class"
    if math.isnan(value):
        return "no images"
    return f"{100 * value:.1f} % ({100 * max(value - margin, 0):.0f} to {100 * min(value + margin, 1):.0f})"
