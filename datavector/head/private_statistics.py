"""Differentially private feature statistics of *guests*: hospitals that upload nothing but noisy sums.

A guest sends per-class patient counts and feature sums (see `datavector.head.differential_privacy`), from which the
aggregator fits the classifier head. It sends no second moment: the covariance of the other participants is used
instead. Features are first centred and scaled by constants (`ClippingFrame`) from the *reference set*, the aggregator's
own labelled images, so that clipping and noise destroy as little signal as possible.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.head.differential_privacy import FIXED_POINT_SCALE, noisy_clipped_sum
from datavector.head.ridge import TINY, FeatureStatistics, class_means
from datavector.merge.vector_set import DoubleArray

MAX_GUEST_DIMENSIONS = 24  # The leading projection dimensions separate the classes best; each further one adds noise.
# A patient's contribution has an L2 norm of at most 1, which is split between the count and the features. The squares
# of the two weights sum to 1.
COUNT_WEIGHT = 0.35
FEATURE_WEIGHT = (1 - COUNT_WEIGHT**2) ** 0.5


@dataclass(frozen=True, eq=False)
class ClippingFrame:
    """The ball to which guests clip their features, fitted on the reference set in the leading projection dimensions.

    Attributes:
        centre: Mean of the class means, `(num_dimensions,)`.
        radius: Median distance of the reference features from the centre.
    """

    centre: DoubleArray
    radius: float

    @classmethod
    def fit(cls, features: FloatArray, class_indices: NDArray[np.int64]) -> ClippingFrame | None:
        """Fit the frame on the reference set. Return None if that is empty, or its median distance is 0 or not finite.

        Args:
            features: Projected features, one row per known label.
            class_indices: The class of each row.
        """
        if not len(class_indices):
            return None
        leading = features[:, :MAX_GUEST_DIMENSIONS].astype(np.float64)
        means = [leading[class_indices == class_index].mean(axis=0) for class_index in np.unique(class_indices)]
        centre = np.mean(means, axis=0)
        median_distance = float(np.median(np.linalg.norm(leading - centre, axis=1)))
        return cls(centre, median_distance) if 0 < median_distance < np.inf else None


@dataclass(frozen=True, eq=False)
class NoisyStatistics:
    """The noisy statistics of one guest, as fixed-point integers. The field names are stored and sent on the wire.

    Attributes:
        counts: Number of patients per class, times COUNT_WEIGHT and the fixed-point unit, `(num_classes,)`.
        sums: Sum of their clipped features, scaled likewise with FEATURE_WEIGHT, `(num_classes, num_dimensions)`.
        noise: Standard deviation of the noise in each value.
    """

    counts: NDArray[np.int64]
    sums: NDArray[np.int64]
    noise: int

    def dequantize(self, softmax_size: int) -> tuple[DoubleArray, DoubleArray, tuple[float, float]]:
        """Undo the weights and the fixed-point scale.

        Returns:
            The number of patients per class, the feature sums in units of the clipping radius, and the standard
            deviations of the noise in these two.
        """
        num_groups = len(self.counts) / softmax_size
        unit = np.sqrt(num_groups) / FIXED_POINT_SCALE  # A patient's norm is divided among the softmax groups.
        count_noise_std = float(self.noise * unit / COUNT_WEIGHT)
        sum_noise_std = float(self.noise * unit / FEATURE_WEIGHT)
        return self.counts * unit / COUNT_WEIGHT, self.sums * unit / FEATURE_WEIGHT, (count_noise_std, sum_noise_std)


@dataclass(frozen=True, eq=False)
class GuestStatistics:
    """The statistics that guests have computed on one merged backbone.

    Attributes:
        frame: The clipping frame that they used. None until one has been fitted.
        by_hospital: Each guest's statistics, by hospital name.
    """

    frame: ClippingFrame | None = None
    by_hospital: Mapping[str, NoisyStatistics] = field(default_factory=dict)


def compute_noisy_statistics(
    features: FloatArray,
    class_indices: NDArray[np.int64],
    patients: Sequence[str],
    frame: ClippingFrame,
    num_classes: int,
    softmax_size: int,
    mu: float,
) -> NoisyStatistics:
    """Compute per-class counts and feature sums with patient-level differential privacy.

    Args:
        features: Projected features, one row per known label.
        class_indices: The class of each row.
        patients: The patient of each row.
        softmax_size: Number of mutually exclusive classes in each softmax group.
        mu: The privacy budget to spend: the mu of Gaussian differential privacy. A smaller one means more noise.
    """
    num_dimensions = len(frame.centre)
    num_groups = num_classes / softmax_size
    rows_by_patient = defaultdict[str, list[int]](list)
    for row, patient in enumerate(patients):
        rows_by_patient[patient].append(row)

    def patient_vector(rows: list[int]) -> DoubleArray:
        """Compute a patient's contribution, of norm at most 1, from that patient's rows alone.

        The rows of each softmax group are averaged, so a patient counts once, however many images they have.
        """
        clipped = (features[rows, :num_dimensions] - frame.centre) / frame.radius
        clipped /= np.maximum(np.linalg.norm(clipped, axis=1, keepdims=True), 1)
        values = np.insert(FEATURE_WEIGHT * clipped, 0, COUNT_WEIGHT, axis=1)  # Column 0 is the count.
        groups = class_indices[rows] // softmax_size
        row_weights = 1 / np.bincount(groups)[groups] / np.sqrt(num_groups)
        by_class = np.zeros((num_classes, 1 + num_dimensions))
        np.add.at(by_class, class_indices[rows], row_weights[:, None] * values)
        return by_class.ravel()

    patient_vectors = map(patient_vector, rows_by_patient.values())
    total, noise_std = noisy_clipped_sum(patient_vectors, num_classes * (1 + num_dimensions), mu)
    total = total.reshape(num_classes, -1)
    return NoisyStatistics(total[:, 0], total[:, 1:], noise_std)


def effective_statistics_by_guest(
    guests: GuestStatistics, exact: FeatureStatistics, softmax_size: int
) -> tuple[dict[str, FeatureStatistics], dict[str, DoubleArray]]:
    """Apply `to_effective_statistics` to every guest.

    Args:
        exact: Pooled statistics of all participants that add no noise.

    Returns:
        By hospital name: the effective statistics, and the standard deviation of the noise in each class mean.
    """
    assert guests.frame  # noqa: S101  Without a frame, no guest has statistics.
    statistics = {}
    mean_noise_stds = {}
    for hospital, guest in guests.by_hospital.items():
        statistics[hospital], mean_noise_stds[hospital] = to_effective_statistics(
            guest, guests.frame, exact, softmax_size
        )
    return statistics, mean_noise_stds


def to_effective_statistics(
    guest: NoisyStatistics, frame: ClippingFrame, exact: FeatureStatistics, softmax_size: int
) -> tuple[FeatureStatistics, DoubleArray]:
    """Convert a guest's noisy statistics to noise-free ones with the same effective sample size.

    With a within-class variance v per dimension, the mean of n patients has variance v/n. Noise of standard deviation s
    in their sum raises that to v/n + s²/n², which is the variance of a noise-free mean of n² / (n + s²/v) patients.

    Classes that only guests have are dropped, because their statistics might be pure noise. The within-class covariance
    is taken from `exact`, and so are the class means in the dimensions that the guest does not report.

    Args:
        exact: Pooled statistics of all participants that add no noise.

    Returns:
        The statistics, and the standard deviation of the noise in each class mean, `(num_classes,)`.
    """
    num_dimensions = len(frame.centre)
    num_patients, feature_sums, (_, noise_std) = guest.dequantize(softmax_size)
    num_patients = np.where(exact.counts > 0, np.maximum(num_patients, 0), 0.0)
    noise_std *= frame.radius

    means = class_means(exact)
    within_covariance = (exact.second - (means.T * exact.counts) @ means) / exact.counts.sum()
    variance = max(float(np.trace(within_covariance[:num_dimensions, :num_dimensions])) / num_dimensions, TINY)
    effective_counts = num_patients**2 / np.maximum(num_patients + noise_std**2 / variance, TINY)

    present = effective_counts > 0
    means[present, :num_dimensions] = feature_sums[present] * frame.radius / num_patients[present, None] + frame.centre
    second_moment = effective_counts.sum() * within_covariance + (means.T * effective_counts) @ means
    statistics = FeatureStatistics(effective_counts, effective_counts[:, None] * means, second_moment)
    return statistics, noise_std / np.maximum(num_patients, TINY)
