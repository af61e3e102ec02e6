"""Class-balanced ridge regression on one-hot targets, shrunk towards a prior head instead of zero (arXiv 1509.09169).

All K classes weigh the same, whatever their size, and are assumed to share one covariance. With d features:

    μ_k                                        class means; μ is their unweighted mean
    C = S + Σ_k (μ_k − μ)(μ_k − μ)ᵀ / K        S is the covariance within classes
    B = matrix with rows (μ_k − μ) / K         covariance of the one-hot labels and the features
    λ = penalty · trace(C) / d
    W = W_0 + (B − W_0 C) (C + λI)⁻¹

The prior W_0 is first centred, and scaled by least squares. W is rescaled likewise, to logit targets of K − 1 for the
true class and −1 for the others, which makes the probabilities roughly calibrated where classes are hard to separate.
The bias is −W μ, so all classes are equally likely at μ.

Tests: tests/datavector/head/test_ridge.py.
"""

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.errors import ArtifactError
from datavector.merge.vector_set import DoubleArray


def fit_ridge(
    features: FloatArray,
    class_indices: NDArray[np.int64],
    prior_weight: FloatArray,
    prior_bias: FloatArray,
    *,
    softmax_size: int,
    penalty: float,
) -> tuple[FloatArray, FloatArray]:
    """Fit a weight and a bias, one softmax group at a time. A group with fewer than two classes keeps the prior's rows.

    Args:
        features: One row for each known label, `(num_rows, num_features)`.
        class_indices: `(num_rows,)`.
        penalty: In units of the mean feature variance.
    """
    rows = features.astype(np.float64)
    if not np.isfinite(rows).all():
        raise ArtifactError("the network's features are not finite", remedy="check whether a training has diverged")
    counts = np.bincount(class_indices, minlength=len(prior_bias))
    means = np.zeros(prior_weight.shape)
    np.add.at(means, class_indices, rows / counts[class_indices, None])
    deviations = rows - means[class_indices]
    # Rounding errors have this size. Adding it keeps the variance of constant features positive.
    jitter = np.finfo(np.float64).eps * np.square(rows).sum()
    within = (deviations.T @ deviations + jitter * np.eye(rows.shape[1])) / max(len(rows), 1)

    weight = prior_weight.copy()
    bias = prior_bias.copy()
    for start in range(0, len(counts), softmax_size):
        group = slice(start, start + softmax_size)
        is_observed = counts[group] > 0
        if is_observed.sum() >= 2:
            class_means = means[group][is_observed]
            weight[group], bias[group] = _solve(class_means, within, is_observed, weight[group], bias[group], penalty)
    return weight, bias


def _solve(
    class_means: DoubleArray,
    within: DoubleArray,
    is_observed: NDArray[np.bool_],
    prior_weight: FloatArray,
    prior_bias: FloatArray,
    penalty: float,
) -> tuple[DoubleArray, DoubleArray]:
    """Solve one softmax group. `class_means` are those of its observed classes."""
    num_observed, num_features = class_means.shape
    centroid = class_means.mean(axis=0)
    cross_covariance = (class_means - centroid) / num_observed
    covariance = within + (class_means - centroid).T @ cross_covariance

    # Observed classes: ridge regression on the residual of the prior. A prior that is mostly wrong is scaled to 0.
    centred_prior = prior_weight - prior_weight[is_observed].mean(axis=0, dtype=np.float64)
    prior_scale = max(_least_squares_scale(centred_prior[is_observed], cross_covariance, covariance), 0.0)
    ridge_target = prior_scale * centred_prior[is_observed]
    ridge_lambda = penalty * (np.trace(covariance) / num_features or 1.0)
    residual = cross_covariance - ridge_target @ covariance
    solution = ridge_target + np.linalg.solve(covariance + ridge_lambda * np.eye(num_features), residual.T).T
    # To the logit targets; this also undoes the shrinkage of the penalty.
    solution *= num_observed * _least_squares_scale(solution, cross_covariance, covariance)

    # Unobserved classes: the prior's logits relative to the other classes, at the scale of the solution.
    prior_variance = _logit_variance(centred_prior[is_observed], covariance)
    scale = np.sqrt(_logit_variance(solution, covariance) / prior_variance) if prior_variance > 0 else 1.0
    weight = scale * centred_prior
    weight[is_observed] = solution
    prior_logits = prior_weight @ centroid + prior_bias
    centroid_logits = np.where(is_observed, 0.0, scale * (prior_logits - prior_logits[is_observed].mean()))
    return weight, centroid_logits - weight @ centroid


def _least_squares_scale(weight: DoubleArray, cross_covariance: DoubleArray, covariance: DoubleArray) -> float:
    """Return the factor with which the weight's logits best fit the one-hot labels, or 0 if they are constant."""
    variance = _logit_variance(weight, covariance)
    return float(np.sum(weight * cross_covariance) / variance) if variance > 0 else 0.0


def _logit_variance(weight: DoubleArray, covariance: DoubleArray) -> float:
    """Return the variance of the logits, summed over classes: trace(W C Wᵀ)."""
    return float(np.sum((weight @ covariance) * weight))
