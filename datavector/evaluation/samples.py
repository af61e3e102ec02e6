"""A test set, as the metrics see it: labels, patients and hospitals.

Metrics count *entries*. As in the results that a hospital uploads, a patient has an entry for each distinct label, with
the mean probabilities of the images that have it.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import compress
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.evaluation.patient_counts import PatientIndex, mask_ood_labels, softmax
from datavector.labels import Classes, Labels, competing_classes

Array = NDArray[np.float64]
Mask = NDArray[np.bool_]

RESAMPLES = 1000
WEIGHTS_AT_ONCE = 2_000_000  # bounds the memory for large test sets


class Sides(NamedTuple):
    """The entries with a class or finding, and those without it. `column` is the class's in the logits."""

    label: str
    column: int
    positives: Mask
    negatives: Mask


@dataclass(frozen=True, eq=False)
class Samples:
    """Labelled images, or cases.

    Attributes:
        patients: the ID of each sample; "" if unknown, which makes it a patient of its own.
        hospitals: the hospital of each sample, "" if unknown; empty if the test set is one hospital's.
        shared: per class, whether all compared models were trained on it; None for all. Only these are in the means
            over classes. A patient of another class counts in the accuracy, but another finding does not.
    """

    classes: Classes
    labels: Labels
    patients: Sequence[str]
    hospitals: Sequence[str] = ()
    shared: Mask | None = None

    @property
    def hospital_names(self) -> list[str]:
        return sorted(set(self.hospitals) - {""})

    def is_at(self, *hospitals: str) -> Mask:
        return np.isin(self.hospitals or [""] * len(self.labels), hospitals)

    def subset(self, mask: Mask) -> Samples:
        """Select samples as a test set of their own, which names no hospital."""
        return replace(self, labels=self.labels[mask], patients=[*compress(self.patients, mask)], hospitals=())

    def without(self, mask: Mask | None) -> Samples:
        """Leave samples out. Their patients are still resampled, so results on different parts can be combined."""
        return self if mask is None else replace(self, labels=mask_ood_labels(self.labels, mask))

    def at(self, hospitals: Collection[str]) -> Samples:
        return self.without(~self.is_at(*hospitals))

    @cached_property
    def entries(self) -> PatientIndex:
        hospitals = self.hospitals or [""] * len(self.labels)  # two of them may number their patients alike
        keys = [patient and f"{name}/{patient}" for name, patient in zip(hospitals, self.patients, strict=True)]
        return PatientIndex.from_labels(self.labels, keys)

    def for_entries[Value: np.generic](self, values: NDArray[Value]) -> NDArray[Value]:
        """Give each entry the value of its first sample."""
        _, first_labels = np.unique(self.entries.entry_indices, return_index=True)
        return values.take(self.entries.images.take(first_labels))

    @property
    def is_shared(self) -> Mask:
        return np.ones(len(self.classes), dtype=np.bool_) if self.shared is None else self.shared

    @cached_property
    def sides(self) -> list[Sides]:
        """One for each class or finding, in the model's order."""
        labels, size = self.entries.labels, self.classes.softmax_size
        return [
            Sides(label, column, labels == column, (labels // size == column // size) & (labels != column))
            for column, label in [*enumerate(self.classes)][self.classes.output_slice]
        ]

    def scores(self, logits: ArrayLike) -> Array:
        """Turn logits of shape (samples, classes) into probabilities of shape (entries, classes)."""
        return self.entries.mean(softmax(logits, self.classes.softmax_size))

    def count_patients(self, entries: Mask) -> int:
        return len(np.unique(self._entry_patients[entries]))

    def resample(self, statistic: Callable[[Array], ArrayLike], entries: Mask) -> Array:
        """Compute a statistic of some entries on the test set itself, and then on RESAMPLES resamples of its patients.

        Args:
            statistic: takes how often each of these entries is drawn, shape (resamples, entries). The last axis of its
                result is that of the resamples.
        """
        draws = _draw_patients(int(self._patient_numbers.max(initial=-1)) + 1)
        patients = self._entry_patients[entries]
        blocks = np.array_split(draws, 1 + len(draws) * len(patients) // WEIGHTS_AT_ONCE)
        return np.concatenate([statistic(block[:, patients].astype(np.float64)) for block in blocks], axis=-1)

    @cached_property
    def _patient_numbers(self) -> NDArray[np.intp]:
        """In the order of the IDs, so that the order of the samples changes no interval."""
        ids = [patient or f" {position:09}" for position, patient in enumerate(self.patients)]
        return np.unique(ids, return_inverse=True)[1]

    @cached_property
    def _entry_patients(self) -> NDArray[np.intp]:
        return self.for_entries(self._patient_numbers)


@lru_cache(maxsize=4)
def _draw_patients(patients: int) -> NDArray[np.uint8]:
    """Return how often each patient is in each resample, shape (1 + RESAMPLES, patients). Row 0 has each once."""
    random = np.random.default_rng(0)
    draws = np.ones((1 + RESAMPLES, patients), dtype=np.uint8)
    for row in draws[1:] if patients else ():
        row[:] = random.multinomial(patients, np.full(patients, 1 / patients))
    return draws


def most_probable(labels: NDArray[np.int64], scores: Array, softmax_size: int) -> tuple[NDArray[np.int64], Array]:
    """Return, for each label, the argmax class within that label's softmax group, and its probability."""
    candidates = competing_classes(labels, softmax_size)
    candidate_scores = np.take_along_axis(scores, candidates, axis=1)
    return candidates[np.arange(len(labels)), candidate_scores.argmax(axis=1)], candidate_scores.max(axis=1)


def number_patients(patients: Sequence[str]) -> NDArray[np.int64]:
    """Number each sample's patient, in the order of their first samples. A sample without an ID is a patient."""
    numbers = dict[object, int]()
    keys = (patient or position for position, patient in enumerate(patients))
    return np.array([numbers.setdefault(key, len(numbers)) for key in keys], dtype=np.int64)
