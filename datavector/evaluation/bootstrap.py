"""A model's metrics on a test set, with 95% intervals from resampling the patients.

No resample shows the errors that a small class has not made yet: five correct of five are correct in every one. So each
percentile interval is widened by an *unseen variance*. That is the binomial variance of an error-free sample of the
same size, with two errors and two successes added to the proportion (Agresti and Coull; for differences, cf. Bonett and
Price, 2012). It shrinks with the square of the size, so only small classes matter.
`python -m bench.models.intervals` measures the coverage.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
from numpy.typing import NDArray

from datavector.errors import UsageError
from datavector.evaluation.roc import MIN_AUROC_PATIENTS, Estimate, student_t
from datavector.evaluation.samples import RESAMPLES, Array, Mask, Samples, Sides, most_probable
from datavector.labels import has_competing_classes

ACCURACY = "accuracy"
BALANCED_ACCURACY = "balanced_accuracy"
AUROC = "auroc"
AUROC_WITHIN = "auroc_within"  # ranks only pairs of one hospital's patients; see `StratifiedScores`
SENSITIVITY = "sensitivity"
SPECIFICITY = "specificity"
BRIER_SCORE = "brier_score"  # the mean squared error of a class's probability; lower is better
METRICS = (AUROC_WITHIN, ACCURACY, BALANCED_ACCURACY, AUROC)

Z_95 = 1.96
# The multiples of the unseen variance that an AUROC gets, and a difference of two. Within hospitals, with 6 positives,
# they raise the coverage from 85% and 91% to 94%. The plain AUROC gets more, because a hospital decides by it whether
# to serve a model, and may have only 5 patients on each side.
AUROC_WIDENING = {AUROC_WITHIN: (0.25, 0.1), AUROC: (2.5, 1.0)}


@dataclass(frozen=True, eq=False)
class Resampled:
    """One metric on a test set and on its resamples, which all models share.

    Attributes:
        values: shape (1 + RESAMPLES,), or (seeds, 1 + RESAMPLES) for a model that was trained several times. The first
            is that of the test set itself; NaN if the metric is undefined.
        variance, paired_variance: the unseen variance of the metric, and of its difference from another model's.
        lowest: the least possible value.
        samples: the denominator of a proportion or mean.
        classes: how many are in a mean over classes.
    """

    values: Array
    variance: float
    paired_variance: float
    lowest: float = 0.0
    samples: int | None = None
    classes: int | None = None

    @property
    def is_defined(self) -> bool:
        return not math.isnan(self.values.flat[0])

    @property
    def by_seed(self) -> Array:
        return np.atleast_2d(self.values)[:, 0]

    @property
    def estimate(self) -> Estimate:
        """The mean over the seeds. Its t interval is added to that over patients, as an independent error."""
        value, seeds = float(self.by_seed.mean()), len(self.by_seed)
        percentiles = np.percentile(np.atleast_2d(self.values)[:, 1:].mean(axis=0), (2.5, 97.5))
        widening = Z_95**2 * self.variance
        if seeds > 1:
            widening += student_t(seeds - 1) ** 2 * self.by_seed.var(ddof=1) / seeds
        below, above = np.sqrt((percentiles - value) ** 2 + widening).tolist()
        return Estimate(value, max(value - below, self.lowest), min(value + above, 1.0))

    def __sub__(self, other: Resampled) -> Resampled:
        """The paired difference. Models that agree on a few patients may still disagree on others."""
        variance = (self.paired_variance + other.paired_variance) / 2
        return Resampled(self.values - other.values, variance, variance, -1.0, classes=self.classes)

    @classmethod
    def mean(cls, parts: Sequence[Resampled], *, are_classes: bool = False) -> Resampled:
        """Average the defined parts. Unseen variances shrink only over classes, which have different patients."""
        parts = [part for part in parts if part.is_defined]
        if not parts:
            return UNDEFINED
        variances = np.mean([(part.variance, part.paired_variance) for part in parts], axis=0)
        variance, paired_variance = (variances / (len(parts) if are_classes else 1)).tolist()
        return cls(np.mean([part.values for part in parts], axis=0), variance, paired_variance, parts[0].lowest)

    @classmethod
    def stack(cls, seeds: Sequence[Resampled]) -> Resampled:
        """Join the results of a model's trainings."""
        values = np.stack([seed.values for seed in seeds])
        return replace(cls.mean(seeds), values=values, samples=seeds[0].samples, classes=seeds[0].classes)


UNDEFINED = Resampled(np.full(1 + RESAMPLES, np.nan), 0, 0)


class Bootstrap(dict[tuple[str, str], Resampled]):
    """A model's metrics, by name and class. The class "" stands for all."""

    @property
    def metrics(self) -> list[str]:
        return [metric for metric, label in self if not label]

    def estimate(self, metric: str) -> Estimate:
        """Return a metric of all classes; NaN if it is undefined."""
        if metric not in self.metrics:
            raise UsageError(f"there is no metric {metric!r}", remedy=f"give one of: {', '.join(self.metrics)}")
        return self[metric, ""].estimate

    def __sub__(self, other: Bootstrap) -> Bootstrap:
        return Bootstrap({key: part - other[key] for key, part in self.items() if key in other})

    @classmethod
    def mean(cls, parts: Sequence[Bootstrap]) -> Bootstrap:
        """Average results of the same resamples."""
        return cls({key: Resampled.mean([part[key] for part in parts]) for key in parts[0]})


def bootstrap(samples: Samples, logits: NDArray[np.floating], metrics: Collection[str] = METRICS) -> Bootstrap:
    """Compute metrics from logits of shape (samples, classes), or (seeds, samples, classes).

    The most probable class is the prediction. Balanced accuracy is the mean recall of the classes that occur, if two
    do. AUROC and Brier score are one-vs-rest, and are averaged over the classes that have one. An AUROC needs
    MIN_AUROC_PATIENTS on each side. AUROC_WITHIN is left out unless the samples name hospitals.
    """
    if logits.ndim == 3:
        runs = [bootstrap(samples, run, metrics) for run in logits]
        return Bootstrap({key: Resampled.stack([run[key] for run in runs]) for key in runs[0]})
    scores = samples.scores(logits)
    return Bootstrap(
        {
            (metric, label): resampled
            for metric in metrics
            if metric != AUROC_WITHIN or samples.hospital_names
            for label, resampled in (_aurocs if metric in AUROC_WIDENING else _averages)(samples, scores, metric)
        }
    )


def _averages(samples: Samples, scores: Array, metric: str) -> Iterator[tuple[str, Resampled]]:
    classes, labels = samples.classes, samples.entries.labels
    predictions, _ = most_probable(labels, scores, classes.softmax_size)
    is_correct = predictions == labels
    if metric == ACCURACY:
        yield "", _average(samples, is_correct, (samples.is_shared | (not classes.is_multilabel))[labels])
    elif metric == BALANCED_ACCURACY:
        is_scored = np.isin(range(len(classes)), labels) & samples.is_shared
        is_scored &= has_competing_classes(is_scored, classes.softmax_size)
        recalls = [_average(samples, is_correct, labels == column) for column in np.flatnonzero(is_scored)]
        yield "", replace(Resampled.mean(recalls, are_classes=True), classes=int(is_scored[classes.output_slice].sum()))
    elif metric == BRIER_SCORE:
        by_class = {
            label: _average(samples, (scores[:, column] - positives) ** 2, positives | negatives)
            for label, column, positives, negatives in samples.sides
            if positives.any() and samples.is_shared[column]
        }
        yield from by_class.items()
        yield "", replace(Resampled.mean([*by_class.values()], are_classes=True), classes=len(by_class))
    else:
        for label, column, positives, negatives in samples.sides:
            side = positives if metric == SENSITIVITY else negatives
            yield label, _average(samples, (predictions == column) == positives, side)


def _average(samples: Samples, values: Array | Mask, entries: Mask) -> Resampled:
    """Resample the mean of some entries' values, which are from 0 to 1."""
    count = int(entries.sum())
    means = samples.resample(lambda weights: ratio(weights @ values[entries], weights.sum(axis=1)), entries)
    return Resampled(_fill_gaps(means), _unseen_variance(count), _unseen_variance(count), samples=count)


def _aurocs(samples: Samples, scores: Array, metric: str) -> Iterator[tuple[str, Resampled]]:
    strata = [np.ones(len(scores), dtype=np.bool_)]
    if metric == AUROC_WITHIN:
        strata = [samples.for_entries(samples.is_at(name)) for name in samples.hospital_names]
    shared = []
    for sides in samples.sides:
        area = _auroc(samples, scores[:, sides.column], sides, strata, metric)
        yield sides.label, area
        if area.is_defined and samples.is_shared[sides.column]:
            shared.append(area)
    # With two classes, both have the same AUROC, which counts once.
    mean = Resampled.mean(shared[-1:] if len(samples.classes) == 2 else shared, are_classes=True)
    yield "", replace(mean, classes=len(shared))


def _auroc(samples: Samples, scores: Array, sides: Sides, strata: Sequence[Mask], metric: str) -> Resampled:
    """Resample a class's AUROC, ranking only pairs of entries that are in one stratum."""
    _, _, positives, negatives = sides
    strata = [mask & (positives | negatives) for mask in strata if positives[mask].any() and negatives[mask].any()]
    patients = min(samples.count_patients(side & np.any(strata, axis=0)) for side in (positives, negatives))
    if patients < MIN_AUROC_PATIENTS:
        return UNDEFINED
    pairs = [samples.resample(partial(count_pairs, scores[mask], positives[mask]), mask) for mask in strata]
    areas = _fill_gaps(ratio(*np.sum(pairs, axis=0)))
    # Ranks vary less than a proportion: a third as much at chance, and less towards 1 (Hanley and McNeil, 1982).
    smoothed = (patients * areas[0] + 2) / (patients + 4)
    variance = _unseen_variance(patients) * 4 * smoothed * (1 - smoothed) / 3
    factor, paired_factor = AUROC_WIDENING[metric]
    return Resampled(areas, factor * variance, paired_factor * variance)


def _unseen_variance(patients: int) -> float:
    proportion = 2 / (patients + 4)
    return proportion * (1 - proportion) / max(patients, 1)


def _fill_gaps(values: Array) -> Array:
    """Give a resample that has lost a class the test set's value, so that all are means of the same classes."""
    return np.where(np.isnan(values), values[0], values)


def auroc(scores: NDArray[np.floating], is_positive: Mask, weights: Array | None = None) -> Array:
    """The probability that a positive scores above a negative, ties counting half, for each weighting of the images."""
    return ratio(*count_pairs(scores, is_positive, np.ones((1, len(scores))) if weights is None else weights))


def count_pairs(scores: NDArray[np.floating], is_positive: Mask, weights: Array) -> tuple[Array, Array]:
    """Count the correctly ranked pairs of a positive and a negative, and all such pairs, for each weighting."""
    negatives = np.flatnonzero(~is_positive)[np.argsort(scores[~is_positive])]
    cumulative = np.cumulative_sum(weights[:, negatives], axis=1, include_initial=True)
    below = cumulative[:, scores[negatives].searchsorted(scores[is_positive], "left")]
    up_to = cumulative[:, scores[negatives].searchsorted(scores[is_positive], "right")]
    positives = weights[:, is_positive]
    return (positives * (below + up_to)).sum(axis=1) / 2, positives.sum(axis=1) * cumulative[:, -1]


def ratio(numerator: Array, denominator: Array) -> Array:
    """Divide, with NaN where the denominator is 0."""
    return np.asarray(np.divide(numerator, denominator, out=np.full(numerator.shape, np.nan), where=denominator > 0))
