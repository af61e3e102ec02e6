"""Accuracy, balanced accuracy and AUROC, with bootstrap confidence intervals over patients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.errors import UsageError
from datavector.labels import UNKNOWN, Labels

METRICS = ("accuracy", "balanced_accuracy", "auroc")
RESAMPLES = 1000
RESAMPLES_AT_ONCE = 50  # bounds the memory for large test sets

Array = NDArray[np.float64]


class Estimate(NamedTuple):
    """A figure with its 95% confidence interval."""

    value: float
    low: float
    high: float


@dataclass(frozen=True, eq=False)
class Bootstrap:
    """One model's METRICS on a test set and on its resamples. Models of one test set share the resamples.

    Attributes:
        samples: shape (1 + RESAMPLES, metrics). Row 0 is the test set itself.
    """

    samples: Array

    def estimate(self, metric: str) -> Estimate:
        if metric not in METRICS:
            raise UsageError(f"there is no metric {metric!r}", remedy=f"give one of: {', '.join(METRICS)}")
        values = self.samples[:, METRICS.index(metric)]
        resampled = values[1:][~np.isnan(values[1:])]
        low, high = np.percentile(resampled, (2.5, 97.5)) if len(resampled) else (np.nan, np.nan)
        return Estimate(float(values[0]), float(low), float(high))

    def __sub__(self, other: Bootstrap) -> Bootstrap:
        """The paired differences."""
        return Bootstrap(self.samples - other.samples)


def bootstrap(logits: NDArray[np.floating], labels: Labels, patients: Sequence[str]) -> Bootstrap:
    """Compute the metrics, and resample them by patient, because the images of one patient are not independent."""
    return Bootstrap(np.concatenate([metrics(logits, labels, weights) for weights in _resamples(patients)]))


def _resamples(patients: Sequence[str]) -> Iterator[Array]:
    """Yield how often each image is in each resample, shape (resamples, images); first the test set itself."""
    names, patient_of_image = np.unique(patients, return_inverse=True)
    random = np.random.default_rng(0)
    yield np.ones((1, len(patients)))
    for _ in range(RESAMPLES // RESAMPLES_AT_ONCE):
        draws = random.multinomial(len(names), np.full(len(names), 1 / len(names)), RESAMPLES_AT_ONCE)
        yield draws[:, patient_of_image].astype(np.float64)


def metrics(logits: NDArray[np.floating], labels: Labels, weights: Array | None = None) -> Array:
    """Compute METRICS for each weighting of the images: shape (weightings, metrics).

    Balanced accuracy is the mean recall, and AUROC the mean one-vs-rest area, of the classes that occur. The metrics
    of a multi-label model are means over its findings, each on the images whose label is known.

    Args:
        logits: shape (images, classes).
        labels: shape (images,), or (images, findings) for a multi-label model.
        weights: shape (weightings, images); by default every image counts once.
    """
    weights = np.ones((1, len(labels))) if weights is None else weights
    labels = labels.reshape(len(labels), -1)
    grouped = logits.astype(np.float64).reshape(*labels.shape, -1)
    tasks = [
        _single_label_metrics(grouped[:, task], labels[:, task], weights * (labels[:, task] != UNKNOWN))
        for task in range(labels.shape[1])
    ]
    return _mean_of_defined(tasks)


def _single_label_metrics(logits: Array, labels: Labels, weights: Array) -> Array:
    is_correct = logits.argmax(axis=1) == labels
    log_probabilities = logits - np.logaddexp.reduce(logits, axis=1, keepdims=True)
    classes = range(logits.shape[1])
    accuracy = _ratio(weights @ is_correct, weights.sum(axis=1))
    recalls = [_ratio(weights @ (is_correct & (labels == label)), weights @ (labels == label)) for label in classes]
    areas = [auroc(log_probabilities[:, label], labels == label, weights) for label in classes]
    return np.column_stack([accuracy, _mean_of_defined(recalls), _mean_of_defined(areas)])


def auroc(scores: NDArray[np.floating], is_positive: NDArray[np.bool_], weights: Array | None = None) -> Array:
    """The probability that a positive scores above a negative, ties counting half, for each weighting of the images."""
    weights = np.ones((1, len(scores))) if weights is None else weights
    order = np.argsort(scores, kind="stable")
    _, tie_starts = np.unique(scores[order], return_index=True)
    positives = np.add.reduceat((weights * is_positive)[:, order], tie_starts, axis=1)
    negatives = np.add.reduceat((weights * ~is_positive)[:, order], tie_starts, axis=1)
    negatives_below = negatives.cumsum(axis=1) - negatives / 2
    return _ratio((positives * negatives_below).sum(axis=1), positives.sum(axis=1) * negatives.sum(axis=1))


def _ratio(numerator: Array, denominator: Array) -> Array:
    """Divide, with NaN where the denominator is 0."""
    return np.asarray(np.divide(numerator, denominator, out=np.full(numerator.shape, np.nan), where=denominator > 0))


def _mean_of_defined(values: Sequence[Array]) -> Array:
    stacked = np.array(values)
    return _ratio(np.nansum(stacked, axis=0), (~np.isnan(stacked)).sum(axis=0))
