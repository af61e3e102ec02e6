"""Accuracy, balanced accuracy and AUROC, with bootstrap confidence intervals over patients."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import reduce

import numpy as np
from numpy.typing import NDArray

from datavector.errors import UsageError
from datavector.evaluation.roc import Estimate
from datavector.labels import UNKNOWN, Labels

METRICS = ("accuracy", "balanced_accuracy", "auroc")
AUROC_WITHIN = "auroc_within"  # a further metric, if the test set names hospitals
RESAMPLES = 1000
RESAMPLES_AT_ONCE = 50  # bounds the memory for large test sets
Z_95 = 1.96
MIN_PATIENTS_FOR_PLAIN_INTERVAL = 5  # in a class. With 2, the plain interval of a difference in AUROC covers only 84%.
# Shares of the unseen variance for the AUROC within hospitals, and for a difference of two. With 6 positives, they
# raise the coverage from 85% and 91% to 94%. All of it would give over 99%.
WITHIN_SHARE = 0.25
WITHIN_PAIRED_SHARE = 0.1

Array = NDArray[np.float64]


@dataclass(frozen=True, eq=False)
class Bootstrap:
    """One model's metrics on a test set and on its resamples. Models of one test set share the resamples.

    Attributes:
        samples: shape (1 + RESAMPLES, metrics). Row 0 is the test set itself.
        unseen_variance: shape (metrics,). It widens the percentile intervals; see `_unseen_variance`.
        unseen_paired_variance: the same for a difference from another model.
        lowest: the least possible value of a metric, or of a difference.
        metrics: the names of the columns.
    """

    samples: Array
    unseen_variance: Array
    unseen_paired_variance: Array
    lowest: float = 0.0
    metrics: tuple[str, ...] = METRICS

    def estimate(self, metric: str) -> Estimate:
        if metric not in self.metrics:
            raise UsageError(f"there is no metric {metric!r}", remedy=f"give one of: {', '.join(self.metrics)}")
        column = self.metrics.index(metric)
        value = float(self.samples[0, column])
        if math.isnan(value):
            return Estimate(value, value, value)
        percentiles = np.percentile(self.samples[1:, column], (2.5, 97.5))
        below, above = np.sqrt((percentiles - value) ** 2 + Z_95**2 * self.unseen_variance[column])
        return Estimate(value, max(value - float(below), self.lowest), min(value + float(above), 1.0))

    def estimates(self) -> dict[str, Estimate]:
        return {metric: self.estimate(metric) for metric in self.metrics}

    def __sub__(self, other: Bootstrap) -> Bootstrap:
        """The paired differences. Models that agree on a few patients may still disagree on others."""
        variance = (self.unseen_paired_variance + other.unseen_paired_variance) / 2
        return Bootstrap(self.samples - other.samples, variance, variance, lowest=-1.0, metrics=self.metrics)

    def join(self, other: Bootstrap) -> Bootstrap:
        """Append further metrics of the same model."""
        return Bootstrap(
            np.hstack([self.samples, other.samples]),
            np.hstack([self.unseen_variance, other.unseen_variance]),
            np.hstack([self.unseen_paired_variance, other.unseen_paired_variance]),
            metrics=self.metrics + other.metrics,
        )

    @classmethod
    def mean(cls, parts: Sequence[Bootstrap]) -> Bootstrap:
        """Average results of the same resamples. They share patients, so the added variances do not shrink."""
        return cls(
            np.mean([part.samples for part in parts], axis=0),
            np.mean([part.unseen_variance for part in parts], axis=0),
            np.mean([part.unseen_paired_variance for part in parts], axis=0),
            parts[0].lowest,
            parts[0].metrics,
        )

    @classmethod
    def from_scores(cls, metric: str, scores: Array, patient_counts: Array) -> Bootstrap:
        """Average the scores of classes into one metric.

        Args:
            scores: shape (tasks, classes, 1 + RESAMPLES), with NaN where undefined.
            patient_counts: behind each score, shape (tasks, classes).
        """
        # A resample that has lost a class takes its score on the test set, so that all are means of the same classes.
        scores = np.where(np.isnan(scores), scores[..., :1], scores)
        variance, paired_variance = _unseen_variance(metric, scores[..., 0], patient_counts)
        return cls(_mean_score(scores)[:, None], np.array([variance]), np.array([paired_variance]), metrics=(metric,))


def bootstrap(
    logits: NDArray[np.floating], labels: Labels, patients: Sequence[str], *, min_patients: int = 1
) -> Bootstrap:
    """Compute METRICS, and resample them by patient, because the images of one patient are not independent.

    Args:
        min_patients: balanced accuracy and AUROC leave out classes with fewer positive or negative patients.
    """
    blocks = [_scores(logits, labels, weights) for weights in resample_patients(patients)]
    accuracies, recalls, areas = (np.concatenate(scores, axis=-1) for scores in zip(*blocks, strict=True))
    patient_counts = _count_patients(labels, patients, logits.shape[1])
    is_small = patient_counts[-1] < min_patients
    areas[is_small] = np.nan
    recalls[is_small | ((~is_small).sum(axis=1, keepdims=True) < 2)] = np.nan
    return reduce(
        Bootstrap.join, map(Bootstrap.from_scores, METRICS, (accuracies, recalls, areas), patient_counts, strict=True)
    )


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
    if metric in ("auroc", AUROC_WITHIN):
        areas = (patient_counts * scores + 2) / (patient_counts + 4)
        variances *= 4 * areas * (1 - areas) / 3
        widens_difference = is_scored & (patient_counts < MIN_PATIENTS_FOR_PLAIN_INTERVAL)
    variances /= max(int(is_scored.sum()), 1) ** 2
    variance = float(variances[is_scored].sum())
    if metric == AUROC_WITHIN:
        return WITHIN_SHARE * variance, WITHIN_PAIRED_SHARE * variance
    return variance, float(variances[widens_difference].sum())


def resample_patients(patients: Sequence[str]) -> Iterator[Array]:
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
    accuracy = ratio(weights @ is_correct, weights.sum(axis=1))
    recalls = [ratio(weights @ (is_correct & (labels == label)), weights @ (labels == label)) for label in classes]
    areas = np.array([auroc(log_probabilities[:, label], labels == label, weights) for label in classes])
    if len(classes) == 2:
        areas[0] = np.nan
    return accuracy[None], np.array(recalls), areas


def auroc(scores: NDArray[np.floating], is_positive: NDArray[np.bool_], weights: Array | None = None) -> Array:
    """The probability that a positive scores above a negative, ties counting half, for each weighting of the images."""
    return ratio(*count_pairs(scores, is_positive, np.ones((1, len(scores))) if weights is None else weights))


def count_pairs(scores: NDArray[np.floating], is_positive: NDArray[np.bool_], weights: Array) -> tuple[Array, Array]:
    """Count the correctly ranked pairs of a positive and a negative, and all such pairs, for each weighting."""
    order = np.argsort(scores, kind="stable")
    _, tie_starts = np.unique(scores[order], return_index=True)
    positives = np.add.reduceat((weights * is_positive)[:, order], tie_starts, axis=1)
    negatives = np.add.reduceat((weights * ~is_positive)[:, order], tie_starts, axis=1)
    negatives_below = negatives.cumsum(axis=1) - negatives / 2
    return (positives * negatives_below).sum(axis=1), positives.sum(axis=1) * negatives.sum(axis=1)


def ratio(numerator: Array, denominator: Array) -> Array:
    """Divide, with NaN where the denominator is 0."""
    return np.asarray(np.divide(numerator, denominator, out=np.full(numerator.shape, np.nan), where=denominator > 0))


def _mean_score(scores: Array) -> Array:
    """Average the defined scores of all tasks: from shape (tasks, scores, weightings) to (weightings,)."""
    return ratio(np.nansum(scores, axis=(0, 1)), (~np.isnan(scores)).sum(axis=(0, 1), dtype=np.float64))
