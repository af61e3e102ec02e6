"""Guests: hospitals of whose images the site gets nothing but sums with a guarantee
(`datavector.differential_privacy`).

A guest sums features by class, without a second moment: those of the site and the other hospitals serve. The site says
where its own images lie (`Frame`), since noise hides less of what is measured from there.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.differential_privacy import STEPS, sum_with_noise
from datavector.head.ridge import FeatureSums
from datavector.merge.vector_set import DoubleArray

MOST_DIRECTIONS = 24  # the first ones tell classes apart best, and each further one brings more noise
# The parts of a patient's length that count the patient, and that have its features. Their squares add up to 1.
COUNTED = 0.35
TOLD = (1 - COUNTED**2) ** 0.5


@dataclass(frozen=True, eq=False)
class Frame:
    """Where the site's images lie in the first directions of a network.

    Attributes:
        centre: between the means of the classes, shape (directions,).
        length: the distance from there of half of the images. A guest's patients are cut to it.
    """

    centre: DoubleArray
    length: float

    @classmethod
    def find(cls, features: FloatArray, labels: NDArray[np.int64]) -> Frame | None:
        """The frame of the site's images; None if they are all alike.

        Args:
            features: in the directions of hospitals' sums: a row for each known label.
            labels: its class.
        """
        told = features[:, :MOST_DIRECTIONS].astype(np.float64)
        means = [told[labels == label].mean(axis=0) for label in np.unique(labels)]
        centre = np.mean(means, axis=0) if means else np.zeros(0)
        length = float(np.median(np.linalg.norm(told - centre, axis=1))) if means else 0.0
        return cls(centre, length) if 0 < length < np.inf else None


@dataclass(frozen=True, eq=False)
class GuestSums:
    """The sums of one guest, in STEPS of a patient's length.

    Attributes:
        counts: int64, shape (classes,): patients of each class.
        sums: int64, shape (classes, directions): their features in the frame.
        noise: standard deviation of the noise in each number.
    """

    counts: NDArray[np.int64]
    sums: NDArray[np.int64]
    noise: int

    def scaled(self, softmax_size: int) -> tuple[DoubleArray, DoubleArray, tuple[float, float]]:
        """The patients of each class, the sums of their features in lengths of the frame, and the noise in both."""
        unit = np.sqrt(len(self.counts) / softmax_size) / STEPS  # a patient's length is divided among its labels
        noise = float(self.noise * unit / COUNTED), float(self.noise * unit / TOLD)
        return self.counts * unit / COUNTED, self.sums * unit / TOLD, noise


@dataclass(frozen=True, eq=False)
class Guests:
    """The guests of a merged network.

    Attributes:
        frame: the one in which they have summed; None if there was none yet.
        sums: by hospital.
    """

    frame: Frame | None = None
    sums: Mapping[str, GuestSums] = field(default_factory=dict)


def sum_as_guest(
    features: FloatArray,
    labels: NDArray[np.int64],
    patients: Sequence[str],
    frame: Frame,
    classes: int,
    softmax_size: int,
    distance: float,
) -> GuestSums:
    """Sums features by class and patient, however many images a patient has.

    Args:
        features: in the directions of the visit: a row for each known label.
        labels, patients: the class and the patient of each row.
        classes, softmax_size: the number of classes, and of those that compete for a label.
        distance: the most that the sums may tell, as `sum_with_noise` takes it.
    """
    of_patient = defaultdict[str, list[int]](list)
    for row, name in enumerate(patients):
        of_patient[name].append(row)

    def patient(rows: list[int]) -> DoubleArray:
        """The values of one patient by class, from its own images alone.

        They count as one: for each label that they compete for the mean.
        """
        own, told = labels[rows], (features[rows, : len(frame.centre)] - frame.centre) / frame.length
        told /= np.maximum(np.linalg.norm(told, axis=1, keepdims=True), 1)
        share = 1 / np.bincount(own // softmax_size)[own // softmax_size] / np.sqrt(classes / softmax_size)
        by_class = np.zeros((classes, 1 + len(frame.centre)))
        np.add.at(by_class, own, share[:, None] * np.insert(TOLD * told, 0, COUNTED, axis=1))
        return by_class.ravel()

    summed, noise = sum_with_noise(map(patient, of_patient.values()), classes * (1 + len(frame.centre)), distance)
    summed = summed.reshape(classes, -1)
    return GuestSums(summed[:, 0], summed[:, 1:], noise)


def weigh_guests(
    guests: Guests, others: FeatureSums, softmax_size: int
) -> tuple[dict[str, FeatureSums], dict[str, DoubleArray]]:
    """The sums of guests like those of hospitals without noise, and the noise in each class's mean, by hospital.

    Args:
        others: the sums of all places that are no guests.
    """
    assert guests.frame  # noqa: S101  else there are no sums
    frame = guests.frame
    weighed = {name: weigh_guest(sums, frame, others, softmax_size) for name, sums in guests.sums.items()}
    return {name: sums for name, (sums, _) in weighed.items()}, {name: noise for name, (_, noise) in weighed.items()}


def weigh_guest(
    guest: GuestSums, frame: Frame, others: FeatureSums, softmax_size: int
) -> tuple[FeatureSums, DoubleArray]:
    """A guest's sums as those of fewer images without noise: so many as tell as much of their mean.

    The mean of n patients has the variance v/n in each direction, and with noise of a standard deviation s in their sum
    v/n + s²/n². Without noise n²/(n + s²/v) patients would have that.

    Classes that nobody else has are left out: of some nothing would be known but noise. In further directions, of which
    the guest does not tell, it is taken to be like the others.

    Returns:
        The sums, and the standard deviation of the noise in each class's mean: shape (classes,).
    """
    patients, features, (_, noise) = guest.scaled(softmax_size)
    patients, noise, told = np.maximum(patients, 0) * (others.counts > 0), noise * frame.length, len(frame.centre)
    means = others.sums / np.maximum(others.counts, 1)[:, None]
    within = (others.second - (means.T * others.counts) @ means) / others.counts.sum()
    variance = max(float(np.trace(within[:told, :told])) / told, 1e-30)
    counts = patients**2 / np.maximum(patients + noise**2 / variance, 1e-30)
    there = counts > 0
    means[there, :told] = features[there] * frame.length / patients[there, None] + frame.centre
    second = counts.sum() * within + (means.T * counts) @ means
    return FeatureSums(counts, counts[:, None] * means, second), noise / np.maximum(patients, 1e-30)
