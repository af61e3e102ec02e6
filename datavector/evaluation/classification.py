"""Clinical scores, computed from confusion matrices, which hospitals can add up without sharing images."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.evaluation.roc import coarse

Confusion = NDArray[np.int64]
Weighed = NDArray[np.int64] | NDArray[np.float64]  # a confusion matrix whose images may count in part


@dataclass(frozen=True)
class ClassMetrics:
    """The scores of a model in telling one class from all others.

    Attributes:
        sensitivity: share of the class's images that were recognised (recall); NaN if it has none.
        specificity: share of the other classes' images that were not taken for this class; NaN if there are none.
        support: number of the class's images.
    """

    sensitivity: float
    specificity: float
    support: int


def capped(images: ArrayLike) -> NDArray[np.float64]:
    """The number of images that count for each hospital: no more than all others have together, whatever it claims.

    Args:
        images: of each hospital; in columns if each is to be judged alone.
    """
    claimed = np.asarray(images, dtype=np.float64)
    others = claimed.sum(axis=0) - claimed
    return np.where(others > 0, np.minimum(claimed, others), claimed)


def confusion_matrix(labels: ArrayLike, predictions: ArrayLike, classes: int) -> Confusion:
    """Counts images by class (row) and prediction (column).

    Args:
        labels, predictions: integers in 0..classes-1, shape (images,).
    Returns:
        int64, shape (classes, classes).
    """
    rows, columns = np.asarray(labels, dtype=np.int64), np.asarray(predictions, dtype=np.int64)
    if rows.shape != columns.shape or rows.ndim != 1:
        raise ValueError(f"labels have shape {rows.shape}, predictions {columns.shape}")
    for values in (rows, columns):
        if values.size and not 0 <= values.min() <= values.max() < classes:
            raise ValueError(f"values reach from {values.min()} to {values.max()}, but there are {classes} classes")
    return np.bincount(rows * classes + columns, minlength=classes * classes).reshape(classes, classes)


def accuracy(confusion: Weighed) -> float:
    """Share of the images whose class was recognised; NaN without images."""
    return float(np.trace(confusion) / confusion.sum()) if confusion.any() else math.nan


def balanced_accuracy(confusion: Weighed) -> float:
    """Mean sensitivity of the classes that have images; NaN without images."""
    support = confusion.sum(axis=1)
    present = support > 0
    return float(np.mean(np.diag(confusion)[present] / support[present])) if present.any() else math.nan


def per_class(confusion: Confusion) -> list[ClassMetrics]:
    """The scores of each class, in the classes' order."""
    support, hits = confusion.sum(axis=1), np.diag(confusion)
    others = confusion.sum() - support
    false_alarms = confusion.sum(axis=0) - hits
    with np.errstate(invalid="ignore"):  # 0 / 0 is NaN
        columns = hits / support, (others - false_alarms) / others, support
    return [ClassMetrics(*scores) for scores in zip(*(column.tolist() for column in columns), strict=True)]


LEVELS = 10  # of confidence


def reliability(labels: ArrayLike, probabilities: ArrayLike) -> NDArray[np.float64]:
    """The data of a reliability diagram (arXiv 1706.04599): how often a model was right, by how sure it was.

    Args:
        labels: integers, shape (images,).
        probabilities: shape (images, classes).
    Returns:
        float64, shape (LEVELS, 3). Row i is for images whose confidence is between i / LEVELS and (i + 1) / LEVELS:
        their number, how many were recognised, and the sum of the confidences as `coarse` has them.
    """
    truth, sure = np.asarray(labels, dtype=np.int64), np.asarray(probabilities, dtype=np.float64)
    bins = np.zeros((LEVELS, 3))
    if len(truth):
        confidence, right = sure.max(axis=1), sure.argmax(axis=1) == truth
        places = np.clip((confidence * LEVELS).astype(np.int64), 0, LEVELS - 1)
        np.add.at(bins, places, np.stack([np.ones(len(truth)), right, coarse(confidence)], axis=1))
    return bins


def calibration_error(bins: NDArray[np.float64]) -> float:
    """Expected calibration error: the mean difference between confidence and accuracy; NaN without images.

    Args:
        bins: as `reliability` returns them.
    """
    return float(np.abs(bins[:, 1] - bins[:, 2]).sum() / bins[:, 0].sum()) if bins[:, 0].any() else math.nan


def margins(confusion: Weighed) -> tuple[float, float]:
    """Half the widths of the 95 % intervals of accuracy and balanced accuracy.

    The intervals are binomial. Two right and two wrong answers are added to each class's share, not to its number: so
    few images never give certainty, and over 200 small trainings 94 to 98 % of the intervals held the truth.
    """
    support, right = confusion.sum(axis=1), np.diag(confusion)
    present = support > 0
    errors = _variance(right[present], support[present])
    balanced = math.sqrt(errors.sum()) / max(int(present.sum()), 1)
    return margin_of(right.sum(), support.sum()), 1.96 * balanced


def margin_of(right: float, images: float) -> float:
    """Half the width of the 95 % interval of the share of images that were recognised."""
    return 1.96 * math.sqrt(float(_variance(np.asarray(right), np.asarray(images))))


def _variance(right: Weighed, images: Weighed) -> NDArray[np.float64]:
    """Variance of the share of images that were recognised."""
    shares = (right + 2) / (images + 4)
    return np.asarray(shares * (1 - shares) / np.maximum(images, 1))


def by_rivals(confusion: Weighed, softmax_size: int) -> Weighed:
    """The patients by class and answer, a table for each group of rivals: shape (groups, rivals, rivals)."""
    groups = np.arange(len(confusion)).reshape(-1, softmax_size)
    return confusion[groups[:, :, None], groups[:, None, :]]


def spread(confusion: Weighed, softmax_size: int) -> tuple[float, float]:
    """The intervals that `margins` returns. With several labels they are means over the findings.

    The same patients are behind every finding, so errors need not cancel.
    """
    tables = [each for each in by_rivals(confusion, softmax_size) if each.any()]
    overall, balanced = np.mean([margins(each) for each in tables or [confusion]], axis=0).tolist()
    return overall, balanced


def in_percent(value: float | None, margin: float | None) -> str:
    """A share with both ends of its interval, in percent, such as "91.2 % (86 to 95)"."""
    if value is None or margin is None:
        return "one class alone"
    if value != value:
        return "no images"
    return f"{100 * value:.1f} % ({100 * max(value - margin, 0):.0f} to {100 * min(value + margin, 1):.0f})"
