"""Errors and AUROC of several models on the same patients, and their paired differences with 95% intervals."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.evaluation.patient_counts import PatientIndex, softmax
from datavector.evaluation.roc import MIN_AUROC_PATIENTS, Estimate, StratifiedScores, stratified_auroc
from datavector.labels import Classes, Labels, competing_classes

Scores = NDArray[np.float64]

METRICS = ("accuracy", "AUROC")


class ModelRow(NamedTuple):
    """A model's wrong predictions, and its mean AUROC; None with too few patients."""

    model: str
    errors: int
    auroc: Estimate | None


class PairedGain(NamedTuple):
    """One model minus another. A metric is None if there are too few patients for it."""

    accuracy: Estimate | None
    auroc: Estimate | None

    @property
    def clear_losses(self) -> list[str]:
        """The names of the metrics whose interval is below 0."""
        return [metric for metric, gain in zip(METRICS, self, strict=True) if gain and gain.high < 0]

    @property
    def is_clearly_worse(self) -> bool:
        """Whether it is in either metric."""
        return bool(self.clear_losses)

    @property
    def is_clearly_better(self) -> bool:
        """Whether it is in either metric."""
        return any(difference and difference.low > 0 for difference in self)

    def __str__(self) -> str:
        differences = [
            f"{100 * gain.value:+.1f} points of {metric} ({100 * gain.low:+.1f} to {100 * gain.high:+.1f})"
            for metric, gain in zip(METRICS, self, strict=True)
            if gain
        ]
        return " and ".join(differences) or "no prediction to compare"


@dataclass(frozen=True, eq=False)
class PairedTest:
    """Labelled samples, on which logits of shape (samples, classes) are compared. A patient's scores are averaged.

    Attributes:
        patients: the ID of each sample; "" if unknown.
        is_shared: per class, whether all models were trained on it. Only these are in the AUROC. A patient of another
            class counts among the errors, but another finding does not.
    """

    classes: Classes
    labels: Labels
    patients: Sequence[str]
    is_shared: NDArray[np.bool_]

    @property
    def predictions(self) -> int:
        """The number of predictions that can be wrong."""
        return int(self._is_counted.sum())

    def row(self, model: str, logits: ArrayLike) -> ModelRow:
        return ModelRow(model, int(self._is_wrong(logits).sum()), stratified_auroc(*self._rank(logits).values()))

    def class_aurocs(self, logits: ArrayLike) -> dict[str, Estimate]:
        """Return the AUROC of each shared class that has enough patients."""
        return {label: auroc for label, scores in self._rank(logits).items() if (auroc := stratified_auroc(scores))}

    def _rank(self, logits: ArrayLike) -> dict[str, StratifiedScores]:
        scores = self._scores(logits)
        ranked = {}
        for index, *sides in self._ranked_classes():
            # A bin for each distinct score keeps the AUROC exact, as in `gain`, also where scores saturate.
            values, bins = np.unique(scores[:, index], return_inverse=True)
            histograms = [np.bincount(bins[side], minlength=len(values)) for side in sides]
            ranked[self.classes[index]] = StratifiedScores.from_histograms([histograms])
        return ranked

    def missing_patients(self) -> dict[str, tuple[int, int]]:
        """Return how many positives and negatives each shared class lacks for an AUROC; (0, 0) if it has one."""
        return {
            self.classes[index]: (
                max(MIN_AUROC_PATIENTS - int(positives.sum()), 0),
                max(MIN_AUROC_PATIENTS - int(negatives.sum()), 0),
            )
            for index, negatives, positives in self._sides()
            if self.is_shared[index]
        }

    def abstained_positives(self, is_ood: NDArray[np.bool_]) -> dict[str, tuple[float, int]]:
        """Count, for each class, the positive patients on whom the model abstains, and all its positive patients.

        A patient counts as the fraction of their samples that are out of distribution.
        """
        shares = self._entries.mean(is_ood[:, None].astype(float))[:, 0]
        return {self.classes[index]: (shares[side].sum(), int(side.sum())) for index, _, side in self._sides()}

    def gain(self, logits: ArrayLike, baseline: ArrayLike) -> PairedGain:
        return PairedGain(self._accuracy_gain(logits, baseline), self._auroc_gain(logits, baseline))

    def _accuracy_gain(self, logits: ArrayLike, baseline: ArrayLike) -> Estimate | None:
        if not self.predictions:
            return None
        differences = (self._is_wrong(baseline).astype(float) - self._is_wrong(logits)) / self.predictions
        gain = differences.sum()
        # The variance of one more discordant patient keeps a small test from having none.
        return self._estimate(gain, differences - self._is_counted * gain / self.predictions, self.predictions**-2)

    def _auroc_gain(self, logits: ArrayLike, baseline: ArrayLike) -> Estimate | None:
        """DeLong's test (doi 10.2307/2531595), for the mean over classes."""
        models = self._scores(logits), self._scores(baseline)
        influence = np.zeros(len(self._entries.labels))
        gains = []
        for index, negatives, positives in self._ranked_classes():
            for side, others, sign in ((negatives, positives, -1), (positives, negatives, 1)):
                first, second = (_shares_below(scores[side, index], scores[others, index]) for scores in models)
                placements = sign * (first - second)
                influence[side] += (placements - placements.mean()) / np.sqrt(side.sum() * (side.sum() - 1))
            gains.append(placements.mean())
        return self._estimate(float(np.mean(gains)), influence / len(gains)) if gains else None

    def _estimate(self, gain: float, influence: Scores, extra_variance: float = 0) -> Estimate:
        """Add the interval. Entries of one patient are not independent, so their influences are summed first."""
        entry_patients = np.zeros(len(influence), dtype=np.int64)
        entry_patients[self._entries.entry_indices] = number_patients(self.patients)[self._entries.images]
        margin = 1.96 * np.sqrt(np.square(np.bincount(entry_patients, influence)).sum() + extra_variance)
        return Estimate(float(gain), max(float(gain - margin), -1), min(float(gain + margin), 1))

    @cached_property
    def _entries(self) -> PatientIndex:
        return PatientIndex.from_labels(self.labels, self.patients)

    @property
    def _is_counted(self) -> NDArray[np.bool_]:
        return (self.is_shared | (not self.classes.is_multilabel))[self._entries.labels]

    def _scores(self, logits: ArrayLike) -> Scores:
        return self._entries.mean(softmax(logits, self.classes.softmax_size))

    def _is_wrong(self, logits: ArrayLike) -> NDArray[np.bool_]:
        labels = self._entries.labels
        size = self.classes.softmax_size
        scores = np.take_along_axis(self._scores(logits), competing_classes(labels, size), axis=1)
        return np.asarray((scores.argmax(axis=1) != labels % size) & self._is_counted)

    def _ranked_classes(self) -> Iterator[tuple[int, NDArray[np.bool_], NDArray[np.bool_]]]:
        """Yield each class of the AUROC, with its negative and its positive entries."""
        for index, negatives, positives in self._sides():
            if self.is_shared[index] and min(negatives.sum(), positives.sum()) >= MIN_AUROC_PATIENTS:
                yield index, negatives, positives

    def _sides(self) -> Iterator[tuple[int, NDArray[np.bool_], NDArray[np.bool_]]]:
        """Yield each class or finding, with its negative and its positive entries."""
        labels = self._entries.labels
        size = self.classes.softmax_size
        for index in range(len(self.classes))[self.classes.output_slice]:
            positives = labels == index
            yield index, (labels // size == index // size) & ~positives, positives


def number_patients(patients: Sequence[str]) -> NDArray[np.int64]:
    """Number each sample's patient, in the order of their first samples. A sample without an ID is a patient."""
    numbers = dict[object, int]()
    keys = (patient or position for position, patient in enumerate(patients))
    return np.array([numbers.setdefault(key, len(numbers)) for key in keys], dtype=np.int64)


def _shares_below(scores: Scores, others: Scores) -> Scores:
    """Return the share of `others` below each score. Ties count half."""
    ordered = np.sort(others)
    return (np.searchsorted(ordered, scores, "left") + np.searchsorted(ordered, scores, "right")) / (2 * len(others))
