"""Closed-form ridge classifier on a merged backbone's features, solved from sufficient statistics.

The *features* are the inputs of the classifier head. Each *participant* (a hospital, or the aggregator with its
reference set) computes per-class counts and feature sums, and one second moment over all
classes. The pooled statistics determine the head, even if participants hold different classes. The aggregator can use
its own features in full. Hospitals first project theirs to a few dimensions, because more would allow membership
inference (see `datavector.head.nested_statistics`).

The method is ridge regression on one-hot targets (Hoerl and Kennard, doi 10.1080/00401706.1970.10488634). All classes
weigh the same, whatever their size, and are assumed to share one within-class covariance. The solution is shrunk
towards a prior head instead of zero (targeted ridge regression, arXiv 1509.09169).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.errors import ArtifactError, DataVectorError, WrongLayout
from datavector.evaluation.classification import cap_sample_counts
from datavector.labels import has_competing_classes, known_labels
from datavector.merge.vector_set import DoubleArray

# Each principal component of the reference set needs this many of its images, about which it would reveal too much.
REFERENCE_IMAGES_PER_COMPONENT = 8
RANK_TOLERANCE = 1e-6  # Singular values below this fraction of a matrix's norm count as zero.
TINY = 1e-30  # Lower bound for values that must not be zero.


@dataclass(frozen=True, eq=False)
class FeatureStatistics:
    """Sufficient statistics of the features h, the input of the head. All values are finite float64.

    The field names are stored in files. Do not rename them.

    Attributes:
        counts: Number of samples per class, `(num_classes,)`.
        sums: Sum of h per class, `(num_classes, num_features)`.
        second: Uncentred second moment: the sum of h hᵀ over all counted samples, `(num_features, num_features)`.
    """

    counts: DoubleArray
    sums: DoubleArray
    second: DoubleArray

    def __post_init__(self) -> None:
        remedy = "compute the statistics again, with a matching version"
        num_classes, num_features = self.sums.shape if self.sums.ndim == 2 else (-1, -1)
        shapes_match = self.counts.shape == (num_classes,) and self.second.shape == (num_features, num_features)
        if not shapes_match or (self.counts < 0).any():
            raise WrongLayout(
                f"feature statistics have inconsistent shapes ({self.counts.shape}, {self.sums.shape} and "
                f"{self.second.shape}) or a negative count",
                remedy=remedy,
            )
        if not all(np.isfinite(array).all() for array in (self.counts, self.sums, self.second)):
            raise ArtifactError("feature statistics contain NaN or infinity", remedy=remedy)

    @property
    def dimensions(self) -> int:
        """The number of features, after any projection."""
        return len(self.second)


# --- Statistics --------------------------------------------------------------------------------------------------


def compute_feature_statistics(features: ArrayLike, labels: ArrayLike, num_classes: int) -> FeatureStatistics:
    """Compute the statistics of labelled images. A multi-label image counts once per known finding.

    Args:
        features: `(num_images, num_features)`.
        labels: Class indices `(num_images,)`, or 0 and 1 `(num_images, num_findings)`. `UNKNOWN` labels are skipped.
    """
    images, class_indices = known_labels(labels)
    return compute_row_statistics(np.asarray(features)[images], class_indices, num_classes)


def compute_row_statistics(
    features: ArrayLike, class_indices: NDArray[np.int64], num_classes: int
) -> FeatureStatistics:
    """Compute the statistics of feature rows that each belong to exactly one class."""
    rows = np.asarray(features, dtype=np.float64)
    counts = np.bincount(class_indices, minlength=num_classes).astype(np.float64)
    sums = np.zeros((num_classes, rows.shape[1]))
    np.add.at(sums, class_indices, rows)
    return FeatureStatistics(counts, sums, rows.T @ rows)


def class_means(statistics: FeatureStatistics) -> DoubleArray:
    """Return the mean features of each class, `(num_classes, num_features)`. Counts below 1 are treated as 1."""
    return statistics.sums / np.maximum(statistics.counts, 1)[:, None]


def within_covariance(statistics: FeatureStatistics) -> DoubleArray:
    """Return the covariance of the features around their class means, `(num_features, num_features)`."""
    means = class_means(statistics)
    scatter = statistics.second - (means.T * statistics.counts) @ means
    covariance: DoubleArray = scatter / max(statistics.counts.sum(), 1)
    return covariance


def cap_participant_weights(participants: Sequence[FeatureStatistics], softmax_size: int) -> list[FeatureStatistics]:
    """Scale the participants' statistics down so that none outweighs all the others together.

    Each softmax group is weighted separately, because only a few participants may have labels for a finding.
    """
    if not participants or len({statistics.sums.shape for statistics in participants}) > 1:
        raise DataVectorError(
            "the feature statistics are missing, or from different models", remedy="pool the statistics of one model"
        )
    group_counts = np.array([statistics.counts.reshape(-1, softmax_size).sum(axis=1) for statistics in participants])
    group_weights = cap_sample_counts(group_counts) / np.maximum(group_counts, 1)
    class_weights = np.repeat(group_weights, softmax_size, axis=1)
    return [_scale_counts(statistics, weights) for statistics, weights in zip(participants, class_weights, strict=True)]


def _scale_counts(statistics: FeatureStatistics, class_weights: DoubleArray) -> FeatureStatistics:
    """Multiply each class's count by its weight, preserving the class means and the within-class covariance."""
    means = class_means(statistics)
    within_scatter = statistics.second - (means.T * statistics.counts) @ means
    counts = class_weights * statistics.counts
    scatter_scale = counts.sum() / max(statistics.counts.sum(), 1)
    second_moment = scatter_scale * within_scatter + (means.T * counts) @ means
    return FeatureStatistics(counts, counts[:, None] * means, second_moment)


def pool_statistics(participants: Sequence[FeatureStatistics]) -> FeatureStatistics:
    """Add up the statistics of several participants."""
    return FeatureStatistics(
        counts=np.asarray(sum(statistics.counts for statistics in participants)),
        sums=np.asarray(sum(statistics.sums for statistics in participants)),
        second=np.asarray(sum(statistics.second for statistics in participants)),
    )


def pool_balanced(participants: Sequence[FeatureStatistics]) -> FeatureStatistics:
    """Pool statistics as if every observed class were as large as the largest. The class means stay as they are.

    Otherwise, the within-class covariance would be that of the hospital with the most samples of a common class.
    """
    counts = pool_statistics(participants).counts
    class_weights = counts.max() / np.maximum(counts, 1)
    return pool_statistics([_scale_counts(statistics, class_weights) for statistics in participants])


# --- Projection --------------------------------------------------------------------------------------------------


def choose_projection(
    head: FloatArray,
    hospital_heads: Sequence[FloatArray],
    reference_features: FloatArray | None,
    max_dimensions: int,
    softmax_size: int,
) -> FloatArray:
    """Choose a projection whose leading rows separate the classes best, so that any prefix is a projection too.

    The span of the aggregator's head comes first, then the principal directions that the hospitals' heads add to it,
    and then the principal components that the reference set adds to both.

    Args:
        head: Weight of the aggregator's head, `(num_classes, num_features)`.
        hospital_heads: Weights of the hospitals' heads, of the same shape. Empty if hospitals keep them.
        reference_features: `(num_images, num_features)`; None without a reference set.
        softmax_size: Number of mutually exclusive classes in each softmax group.

    Returns:
        float32 `(num_dimensions, num_features)` with orthonormal rows.
    """
    basis = _orthonormal_basis(_centre_groups(head, softmax_size))
    if hospital_heads:
        hospital_rows = np.concatenate([_centre_groups(weight, softmax_size) for weight in hospital_heads])
        basis = np.concatenate([basis, _orthonormal_basis(hospital_rows, orthogonal_to=basis)])
    if reference_features is not None:
        centred = _centre_groups(reference_features, group_size=len(reference_features))
        components = _orthonormal_basis(centred, orthogonal_to=basis)
        basis = np.concatenate([basis, components[: len(centred) // REFERENCE_IMAGES_PER_COMPONENT]])
    return basis[:max_dimensions].astype(FLOAT)


def _centre_groups(rows: FloatArray, group_size: int) -> DoubleArray:
    """Subtract the mean from each group of consecutive rows. Softmax ignores this shift of a head's weights."""
    groups = rows.astype(np.float64).reshape(-1, group_size, rows.shape[1])
    centred: DoubleArray = (groups - groups.mean(axis=1, keepdims=True)).reshape(rows.shape)
    return centred


def _orthonormal_basis(rows: DoubleArray, *, orthogonal_to: DoubleArray | None = None) -> DoubleArray:
    """Return an orthonormal basis of the row space, or of what it adds to another, by decreasing singular value."""
    # Relative to the rows themselves: if they add nothing, the residual is only rounding error.
    threshold = RANK_TOLERANCE * max(float(np.linalg.norm(rows)), TINY)
    if orthogonal_to is not None:
        rows = rows - rows @ orthogonal_to.T @ orthogonal_to
    _, singular_values, right_vectors = np.linalg.svd(rows, full_matrices=False)
    basis: DoubleArray = right_vectors[singular_values > threshold]
    return basis


# --- Solver ------------------------------------------------------------------------------------------------------


def is_solvable(statistics: FeatureStatistics, softmax_size: int) -> bool:
    """Return whether some softmax group has samples of at least two classes."""
    return bool(has_competing_classes(statistics.counts, softmax_size).any())


def solve_head_by_group(
    statistics: FeatureStatistics,
    prior_weight: FloatArray,
    prior_bias: FloatArray,
    softmax_size: int,
    *,
    penalty: float,
    prior_bias_fraction: float = 0.0,
) -> tuple[FloatArray, FloatArray]:
    """Apply `solve_ridge_head` to each softmax group separately, and return the whole weight and bias.

    All groups share one within-class covariance. A group with samples of fewer than two classes keeps the prior's rows.
    """
    counts = statistics.counts[:, None]
    means = class_means(statistics)
    within = (statistics.second - means.T @ (counts * means)) / max(counts.sum(), 1)
    weight = prior_weight.copy()
    bias = prior_bias.copy()
    for start in range(0, len(counts), softmax_size):
        group = slice(start, start + softmax_size)
        second_moment = counts[group].sum() * within + means[group].T @ (counts[group] * means[group])
        group_statistics = FeatureStatistics(statistics.counts[group], statistics.sums[group], second_moment)
        if is_solvable(group_statistics, softmax_size):
            weight[group], bias[group] = solve_ridge_head(
                group_statistics, weight[group], bias[group], penalty=penalty, prior_bias_fraction=prior_bias_fraction
            )
    return weight, bias


def solve_ridge_head(
    statistics: FeatureStatistics,
    prior_weight: FloatArray,
    prior_bias: FloatArray,
    *,
    penalty: float,
    prior_bias_fraction: float = 0.0,
) -> tuple[FloatArray, FloatArray]:
    """Fit a class-balanced ridge classifier from pooled feature statistics, shrunk towards a prior head.

    Let C be the covariance of the features, and B their cross-covariance with the one-hot labels, both with all K
    observed classes weighted equally. With the rescaled prior W0, the ridge solution is

        W = W0 + (B - W0 C) (C + lambda I)⁻¹.

    W is then rescaled by least squares to logit targets of K - 1 for the true class and -1 for the others. This makes
    the probabilities roughly calibrated where classes are hard to separate. A class without samples keeps the prior's
    logits relative to the other classes, at the scale of the new ones.

    Args:
        statistics: Pooled over all participants.
        prior_weight: `(num_classes, num_features)`.
        prior_bias: `(num_classes,)`.
        penalty: lambda, in units of the mean feature variance.
        prior_bias_fraction: Fraction of the prior's logits at the centroid (the mean of the class means) that is
            retained in the new bias. With 0, all observed classes are equally likely at the centroid.

    Returns:
        float32 weight `(num_classes, num_features)` and bias `(num_classes,)`.
    """
    if not is_solvable(statistics, len(statistics.counts)):
        raise DataVectorError(
            f"the feature statistics cover {np.count_nonzero(statistics.counts)} of {len(statistics.counts)} classes, "
            "and a head needs at least two",
            remedy="include images of more classes",
        )
    if prior_weight.shape != statistics.sums.shape or prior_bias.shape != statistics.counts.shape:
        raise WrongLayout(
            f"the head has shapes {prior_weight.shape} and {prior_bias.shape}, "
            f"but the feature sums have shape {statistics.sums.shape}",
            remedy="use the feature statistics of the same model",
        )
    observed = statistics.counts > 0
    num_observed = int(observed.sum())
    num_features = statistics.sums.shape[1]
    centroid, covariance, cross_covariance = _balanced_moments(statistics, observed)

    # Observed classes: ridge regression on the residual of the prior. A prior that is mostly wrong is scaled to 0.
    centred_prior = prior_weight - prior_weight[observed].mean(axis=0, dtype=np.float64)
    prior_scale = max(_least_squares_scale(centred_prior[observed], cross_covariance, covariance), 0.0)
    ridge_target = prior_scale * centred_prior[observed]
    ridge_lambda = penalty * (np.trace(covariance) / num_features or 1.0)
    residual = cross_covariance - ridge_target @ covariance
    solution = ridge_target + np.linalg.solve(covariance + ridge_lambda * np.eye(num_features), residual.T).T
    # To the logit targets; this also undoes the shrinkage of the penalty.
    solution *= num_observed * _least_squares_scale(solution, cross_covariance, covariance)

    # Unobserved classes: the prior's rows, at the scale of the solution.
    prior_variance = logit_variance(centred_prior[observed], covariance)
    solution_variance = logit_variance(solution, covariance)
    scale = np.sqrt(solution_variance / prior_variance) if prior_variance > 0 else 1.0
    full_weight = scale * centred_prior
    full_weight[observed] = solution

    # The bias follows from the logits that are wanted at the centroid.
    prior_logits = prior_weight @ centroid + prior_bias
    centroid_logits = (
        np.where(observed, prior_bias_fraction, 1.0) * scale * (prior_logits - prior_logits[observed].mean())
    )
    weight = full_weight.astype(FLOAT)
    bias = (centroid_logits - full_weight @ centroid).astype(FLOAT)
    if not (np.isfinite(weight).all() and np.isfinite(bias).all()):
        raise ArtifactError("the closed-form head is not finite", remedy="check the images behind the statistics")
    return weight, bias


def _balanced_moments(
    statistics: FeatureStatistics, observed: NDArray[np.bool_]
) -> tuple[DoubleArray, DoubleArray, DoubleArray]:
    """Compute the moments of the features as if all observed classes were equally frequent.

    Returns:
        The mean `(num_features,)`, the covariance `(num_features, num_features)`, and the cross-covariance with the
        one-hot labels `(num_observed, num_features)`.
    """
    counts = statistics.counts[observed]
    num_observed = len(counts)
    means = statistics.sums[observed] / counts[:, None]
    centroid = means.mean(axis=0)
    centred_means = means - centroid  # They sum to zero, and so do the fitted logits.
    within = (statistics.second - means.T @ (counts[:, None] * means)) / counts.sum()
    between_covariance = centred_means.T @ centred_means / num_observed
    # Cancellation leaves rounding errors of this size. Adding it keeps the variance of constant features positive.
    jitter = np.finfo(np.float64).eps * np.trace(statistics.second) / counts.sum()
    covariance = within + between_covariance + jitter * np.eye(len(centroid))
    return centroid, covariance, centred_means / num_observed


def _least_squares_scale(weight: DoubleArray, cross_covariance: DoubleArray, covariance: DoubleArray) -> float:
    """Return the factor with which the weight's logits best fit the one-hot labels, or 0 if they are constant."""
    variance = logit_variance(weight, covariance)
    return float(np.sum(weight * cross_covariance) / variance) if variance > 0 else 0.0


def logit_variance(weight: DoubleArray, covariance: DoubleArray) -> float:
    """Return the variance of the logits, summed over classes: trace(W C Wᵀ)."""
    return float(np.sum((weight @ covariance) * weight))
