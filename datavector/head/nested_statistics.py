"""Feature statistics in nested projections: each hospital sends as many leading dimensions as its size allows.

Statistics in d dimensions are about d²/2 numbers, each a mean over n patients, so what they reveal about one patient
grows with d²/n. The projection's rows are ordered by usefulness, and a small hospital sends only the first few. It pads
the others, so that its statistics have the shape that the aggregator asked for. Before pooling, the aggregator replaces
the padding by regression on the larger participants, as usual for a monotone pattern of missing data.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from datavector.head.ridge import (
    FeatureStatistics,
    cap_participant_weights,
    class_means,
    pool_statistics,
    within_covariance,
)

IMAGES_PER_SQUARED_DIMENSION = 4  # A patient's images count as one where `allowed_dimensions` is given the patients.
MIN_IMAGES_PER_DIMENSION = 8  # The default of a further, linear limit.
MAX_PROJECTION_DIMENSIONS = 100  # More did not improve the models of large hospitals.
# Donors need this many images of a class for its imputed means to follow theirs halfway. With 5, the head relied on the
# few melanomas of the largest skin clinic, and lost 3 points of AUROC.
INTERCEPT_PRIOR_IMAGES = 200


def allowed_dimensions(
    images: int, images_per_dimension: int = MIN_IMAGES_PER_DIMENSION, *, patients: int | None = None
) -> int:
    """Return in how many dimensions a hospital with this many training images, or cases, may send statistics.

    Args:
        patients: those of the images. With None each image counts as one, as for the aggregator's requests.
    """
    squared_dimensions = (images if patients is None else patients) // IMAGES_PER_SQUARED_DIMENSION
    return min(math.isqrt(squared_dimensions), images // images_per_dimension, MAX_PROJECTION_DIMENSIONS)


def leading_dimensions(statistics: FeatureStatistics, dimensions: int) -> FeatureStatistics:
    """Return the statistics in the first rows of their projection."""
    return FeatureStatistics(
        statistics.counts, statistics.sums[:, :dimensions], statistics.second[:dimensions, :dimensions]
    )


def pad(statistics: FeatureStatistics, dimensions: int) -> FeatureStatistics:
    """Append dimensions that hold no information: sums of 0, no correlation, and the others' mean second moment."""
    added = dimensions - statistics.dimensions
    second = np.pad(statistics.second, (0, added))
    padding = np.arange(statistics.dimensions, dimensions)
    second[padding, padding] = np.trace(statistics.second) / statistics.dimensions
    return FeatureStatistics(statistics.counts, np.pad(statistics.sums, ((0, 0), (0, added))), second)


def without_padding(statistics: FeatureStatistics) -> FeatureStatistics:
    """Remove the dimensions that `pad` has appended."""
    off_diagonal = statistics.second - np.diag(np.diag(statistics.second))
    has_information = statistics.sums.any(axis=0) | off_diagonal.any(axis=0)
    return leading_dimensions(statistics, 1 + int(np.flatnonzero(has_information).max(initial=0)))


def impute_missing_dimensions(participants: Sequence[FeatureStatistics], softmax_size: int) -> list[FeatureStatistics]:
    """Extend all statistics to the dimensions of the longest, one block of dimensions after another.

    Args:
        participants: Statistics without padding, in the leading rows of one projection.
        softmax_size: Number of mutually exclusive classes in each softmax group.
    """
    completed = list(participants)
    for dimensions in sorted({statistics.dimensions for statistics in participants})[1:]:
        donors = [leading_dimensions(donor, dimensions) for donor in participants if donor.dimensions >= dimensions]
        pooled = pool_statistics(cap_participant_weights(donors, softmax_size))
        completed = [_extend(known, pooled) if known.dimensions < dimensions else known for known in completed]
    return completed


def _extend(known: FeatureStatistics, donors: FeatureStatistics) -> FeatureStatistics:
    """Predict the dimensions that only `donors` have, by their regression on the class and the `known` dimensions."""
    old = slice(None, known.dimensions)
    new = slice(known.dimensions, None)
    donor_covariance = within_covariance(donors)
    slopes = donor_covariance[new, old] @ np.linalg.pinv(donor_covariance[old, old], hermitian=True)
    donor_means = class_means(donors)
    intercepts = donor_means[:, new] - donor_means[:, old] @ slopes.T
    # A class of which the donors have few images, or none, gets an intercept near the common one.
    common_intercept = donors.counts @ intercepts / max(donors.counts.sum(), 1)
    reliability = donors.counts / (donors.counts + INTERCEPT_PRIOR_IMAGES)
    intercepts = common_intercept + reliability[:, None] * (intercepts - common_intercept)

    extension = np.concatenate([np.eye(known.dimensions), slopes])
    means = class_means(known) @ extension.T
    means[:, new] += intercepts
    covariance = extension @ within_covariance(known) @ extension.T
    covariance[new, new] += donor_covariance[new, new] - slopes @ donor_covariance[old, new]
    second = known.counts.sum() * covariance + (means.T * known.counts) @ means
    return FeatureStatistics(known.counts, known.counts[:, None] * means, second)
