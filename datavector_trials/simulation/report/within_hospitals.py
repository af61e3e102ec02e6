"""The AUROC within hospitals, from exact scores. `StratifiedScores` explains it, and computes it from histograms."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.evaluation.bootstrap import (
    AUROC_WITHIN,
    Array,
    Bootstrap,
    bootstrap,
    count_pairs,
    ratio,
    resample_patients,
)
from datavector.evaluation.patient_counts import softmax
from datavector.evaluation.roc import MIN_AUROC_PATIENTS
from datavector.labels import UNKNOWN, Labels


class RankedClass(NamedTuple):
    """A class or finding that has an AUROC within hospitals.

    Attributes:
        column: in the logits.
        strata: the indices of the labelled samples, for each hospital that has positives and negatives.
        patients: the positive or the negative patients of these hospitals, whichever are fewer.
    """

    column: int
    is_positive: NDArray[np.bool_]
    strata: Sequence[NDArray[np.intp]]
    patients: int


@dataclass(frozen=True, eq=False)
class StratifiedSamples:
    """A test set, with the patient and the hospital of each sample. Samples of the hospital "" are not ranked."""

    labels: Labels
    patients: Sequence[str]
    hospitals: Sequence[str]

    @cached_property
    def hospital_names(self) -> list[str]:
        return sorted(set(self.hospitals) - {""})

    def at(self, hospitals: Collection[str]) -> StratifiedSamples:
        """Rank only these hospitals' samples. The resamples stay the same, so all results remain paired."""
        return replace(self, hospitals=[name if name in hospitals else "" for name in self.hospitals])

    def subset(self, indices: list[int]) -> StratifiedSamples:
        patients, hospitals = ([values[index] for index in indices] for values in (self.patients, self.hospitals))
        return StratifiedSamples(self.labels[indices], patients, hospitals)

    def is_at(self, hospital: str) -> NDArray[np.bool_]:
        return np.asarray(np.array(self.hospitals) == hospital)

    def count_patients(self, is_selected: NDArray[np.bool_]) -> int:
        return len(set(compress(self.patients, is_selected)))

    @cached_property
    def ranked_classes(self) -> list[RankedClass]:
        if self.labels.ndim == 1:
            classes = {label: (self.labels, label) for label in np.unique(self.labels).tolist()}
        else:
            classes = {2 * finding + 1: (labels, 1) for finding, labels in enumerate(self.labels.T)}
        by_hospital = [self.is_at(name) for name in self.hospital_names]
        ranked = []
        for column, (labels, label) in classes.items():
            is_positive = labels == label
            labelled = [mask & (labels != UNKNOWN) for mask in by_hospital]
            strata = [mask for mask in labelled if 0 < is_positive[mask].sum() < mask.sum()]
            is_ranked = np.any(strata, axis=0)
            patients = min(self.count_patients(is_ranked & side) for side in (is_positive, ~is_positive))
            if patients >= MIN_AUROC_PATIENTS:
                ranked.append(RankedClass(column, is_positive, [*map(np.flatnonzero, strata)], patients))
        return ranked

    def auroc(self, logits: NDArray[np.floating]) -> float:
        """Return the mean over `ranked_classes`; NaN if there are none."""
        return float(self._areas(logits, np.ones((1, len(logits)))).mean()) if self.ranked_classes else np.nan

    def bootstrap(self, logits: NDArray[np.floating]) -> Bootstrap:
        """Resample that mean by patient."""
        areas = np.hstack([self._areas(logits, weights) for weights in resample_patients(self.patients)])
        patient_counts = np.array([[ranked.patients for ranked in self.ranked_classes]], dtype=np.float64)
        if logits.shape[1] == 2:  # both classes have the same AUROC, which counts once
            areas[:-1] = np.nan
        return Bootstrap.from_scores(AUROC_WITHIN, areas[None], patient_counts)

    def bootstrap_all_metrics(self, logits: NDArray[np.floating], *, min_patients: int = 1) -> Bootstrap:
        """Resample that mean, if any hospital is named, and the pooled metrics, to which `min_patients` applies."""
        pooled = bootstrap(logits, self.labels, self.patients, min_patients=min_patients)
        return self.bootstrap(logits).join(pooled) if self.hospital_names else pooled

    def _areas(self, logits: NDArray[np.floating], weights: Array) -> Array:
        """Return the AUROCs, shape (ranked classes, weightings)."""
        probabilities = softmax(logits, logits.shape[1] if self.labels.ndim == 1 else 2)
        pairs = np.zeros((2, len(self.ranked_classes), len(weights)))
        for index, (column, is_positive, strata, _) in enumerate(self.ranked_classes):
            for samples in strata:
                pairs[:, index] += count_pairs(
                    probabilities[samples, column], is_positive[samples], weights[:, samples]
                )
        return ratio(*pairs)
