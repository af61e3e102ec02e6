"""Accuracy, balanced accuracy and AUROC, with bootstrap confidence intervals over patients."""

from __future__ import annotations

import math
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
Z_95 = 1.96
MIN_PATIENTS_FOR_PLAIN_INTERVAL = 5  # in a class. With 2, the plain interval of a difference in AUROC covers only 84%.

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
        unseen_variance: shape (metrics,). It widens the percentile intervals; see `_unseen_variance`.
        unseen_paired_variance: the same for a difference from another model.
        lowest: the least possible value of a metric, or of a difference.
    """

    samples: Array
    unseen_variance: Array
    unseen_paired_variance: Array
    lowest: float = 0.0

    def estimate(self, metric: str) -> Estimate:
        if metric not in METRICS:
            raise UsageError(f"there is no metric {metric!r}", remedy=f"give one of: {', '.join(METRICS)}")
        column = METRICS.index(metric)
        value = float(self.samples[0, column])
        if math.isnan(value):
            return Estimate(value, value, value)
        percentiles = np.percentile(self.samples[1:, column], (2.5, 97.5))
        below, above = np.sqrt((percentiles - value) ** 2 + Z_95**2 * self.unseen_variance[column])
        return Estimate(value, max(value - float(below), self.lowest), min(value + float(above), 1.0))

    def __sub__(self, other: Bootstrap) -> Bootstrap:
        """The paired differences. Models that agree on a few patients may still disagree on others."""
        variance = (self.unseen_paired_variance + other.unseen_paired_variance) / 2
        return Bootstrap(self.samples - other.samples, variance, variance, lowest=-1.0)


def bootstrap(logits: NDArray[np.floating], labels: Labels, patients: Sequence[str]) -> Bootstrap:
    """Compute the metrics, and resample them by patient, because the images of one patient are not independent."""
    blocks = [_scores(logits, labels, weights) for weights in _resamples(patients)]
    samples = []
    variances = []
    for column, patient_counts in enumerate(_count_patients(labels, patients, logits.shape[1])):
        scores = np.concatenate([block[column] for block in blocks], axis=-1)
        # A resample that has lost a class takes its score on the test set, so that all are means of the same classes.
        scores = np.where(np.isnan(scores), scores[..., :1], scores)
        samples.append(_mean_score(scores))
        variances.append(_unseen_variance(METRICS[column], scores[..., 0], patient_counts))
    return Bootstrap(np.column_stack(samples), *np.transpose(variances))


def _count_patients(labels: Labels, patients: Sequence[str], num_logits: int) -> tuple[Array, Array, Array]:
    """Count the patients behind each of `_scores`, in the same shapes but without the last axis."""
    _, patient_of_image = np.unique(patients, return_inverse=True)

    def count(is_selected: NDArray[np.bool_]) -> float:
        return float(len(np.unique(patient_of_image[is_selected])))

    tasks = labels.reshape(len(labels), -1).T
    classes = range(num_logits // len(tasks))
    labelled = np.array([[count(task != UNKNOWN)] for task in tasks])
    positives = np.array([[count(task == label) for label in classes] for task in tasks])
    negatives = np.array([[count((task != label) & (task != UNKNOWN)) for label in classes] for task in tasks])
    return labelled, positives, np.minimum(positives, negatives)


def _unseen_variance(metric: str, scores: Array, patient_counts: Array) -> tuple[float, float]:
    """The variance of `_mean_score` that no resample can show: five correct of five are correct in every resample.

    Each score gets the binomial variance of an error-free sample of its size, with two errors and two successes added
    to the proportion (Agresti and Coull). This shrinks with the square of the size, so only small classes matter.
    An AUROC gets a third of that at chance level, as ranks vary less, and less towards 1 (Hanley and McNeil, 1982).

    Args:
        scores, patient_counts: shape (tasks, classes). Undefined scores are NaN.
    Returns:
        The variance for one model, and for a difference (cf. Bonett and Price, 2012).
    """
    proportions = 2 / (patient_counts + 4)
    variances = proportions * (1 - proportions) / np.maximum(patient_counts, 1)
    is_scored = ~np.isnan(scores)
    widens_difference = is_scored
    if metric == "auroc":
        areas = (patient_counts * scores + 2) / (patient_counts + 4)
        variances *= 4 * areas * (1 - areas) / 3
        widens_difference = is_scored & (patient_counts < MIN_PATIENTS_FOR_PLAIN_INTERVAL)
    variances /= max(is_scored.sum(), 1) ** 2
    return float(variances[is_scored].sum()), float(variances[widens_difference].sum())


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

    Balanced accuracy is the mean recall, and AUROC the mean one-vs-rest area, of the classes that occur. Both are NaN
    unless two classes occur. The metrics of a multi-label model are means over the findings that have positive and
    negative images, each on the images whose label is known.

    Args:
        logits: shape (images, classes).
        labels: shape (images,), or (images, findings) for a multi-label model.
        weights: shape (weightings, images); by default every image counts once.
    """
    weights = np.ones((1, len(labels))) if weights is None else weights
    return np.column_stack([_mean_score(scores) for scores in _scores(logits, labels, weights)])


def _scores(logits: NDArray[np.floating], labels: Labels, weights: Array) -> list[Array]:
    """Compute the scores whose means are METRICS, each of shape (tasks, scores, weightings), with NaN where undefined.

    A task is a finding, or all classes of a single-label model. It has one accuracy, and a recall and an AUROC for each
    class. With two classes, both have the same AUROC, which counts once.
    """
    tasks = labels.reshape(len(labels), -1)
    grouped = logits.astype(np.float64).reshape(*tasks.shape, -1)
    by_task = []
    for task, task_labels in enumerate(tasks.T):
        is_known = task_labels != UNKNOWN
        accuracy, recalls, areas = _single_label_scores(grouped[:, task], task_labels, weights * is_known)
        if len(np.unique(task_labels[is_known])) < 2:
            recalls.fill(np.nan)
            if labels.ndim > 1:
                accuracy.fill(np.nan)
        by_task.append((accuracy, recalls, areas))
    return [np.stack(scores) for scores in zip(*by_task, strict=True)]


def _single_label_scores(logits: Array, labels: Labels, weights: Array) -> tuple[Array, Array, Array]:
    is_correct = logits.argmax(axis=1) == labels
    log_probabilities = logits - np.logaddexp.reduce(logits, axis=1, keepdims=True)
    classes = range(logits.shape[1])
    accuracy = _ratio(weights @ is_correct, weights.sum(axis=1))
    recalls = [_ratio(weights @ (is_correct & (labels == label)), weights @ (labels == label)) for label in classes]
    areas = np.array([auroc(log_probabilities[:, label], labels == label, weights) for label in classes])
    if len(classes) == 2:
        areas[0] = np.nan
    return accuracy[None], np.array(recalls), areas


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


def _mean_score(scores: Array) -> Array:
    """Average the defined scores of all tasks: from shape (tasks, scores, weightings) to (weightings,)."""
    return _ratio(np.nansum(scores, axis=(0, 1)), (~np.isnan(scores)).sum(axis=(0, 1)))
