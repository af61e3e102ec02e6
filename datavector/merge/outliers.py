"""Outlier screening of data vectors, for an operator to review.

Norms and cosine similarities reveal gross faults: extreme values, noise, a flipped sign. They do not reveal a hospital
that trained on wrong labels.
"""

from __future__ import annotations

import numpy as np

from datavector.merge.vector_set import DoubleArray, cosine_matrix

MIN_VECTORS_FOR_NORMS = 3  # Of two vectors, either could be the outlier.
MIN_VECTORS_FOR_COSINES = 4  # Of three hospitals, two with similar images would make the third look like an outlier.
# A norm is an outlier only if it exceeds both of these limits.
MAX_NORM_RATIO = 3.0  # Relative to the median.
MAX_ROBUST_Z_SCORE = 5.0
MAD_TO_STD = 1.4826  # Converts a median absolute deviation to the standard deviation of a normal distribution.
# A norm grows as the steps to a power between these two: a random walk has 0.5, and a straight line 1.
MIN_GROWTH_EXPONENT = 0.5
MAX_GROWTH_EXPONENT = 0.75
MAX_NORM_GROWTH = 5.0  # Caps that growth, because a hospital could overstate its dataset size, and so its steps.
MAX_BATCHNORM_NORM_RATIO = 100.0  # Lenient, because BatchNorm statistics differ with the imaging devices.
# A vector's mean cosine to the others, divided by the median of that over all vectors, must reach this. Random noise
# gives about 0.001, and a flipped sign gives a negative ratio.
MIN_COSINE_RATIO = 0.1

# Limits for fully fine-tuned backbones, whose honest vectors are nearly orthogonal.
MAX_HEAD_NORM_RATIO = 10.0
MAX_NOISE_COSINE = 0.002  # Ten times the cosine of noise in 21 million dimensions. Honest vectors reach 0.02 or more.
MIN_PEER_AGREEMENT = 0.02  # A direction is judged only if the other vectors have this mean cosine among themselves.
# Vectors shorter than this fraction of the median norm have no direction to judge; see short_vectors.py.
NEGLIGIBLE_NORM_RATIO = 0.05


def find_outliers(gram: DoubleArray, batchnorm_norms: DoubleArray, train_steps: DoubleArray) -> list[str]:
    """Screen the vectors by norm and direction.

    Args:
        gram: Inner products of the vectors, `(num_vectors, num_vectors)`.
        batchnorm_norms: Norms of their BatchNorm deltas, which `gram` excludes.
        train_steps: Length of each hospital's training, in any common unit.

    Returns:
        For each vector, why it is an outlier, or "" if it is not.
    """
    num_vectors = len(gram)
    norms = np.sqrt(np.diag(gram))
    mean_cosines = _mean_cosines(gram)
    median_cosine = float(np.median(mean_cosines))

    def check_direction(index: int) -> str:
        can_judge = num_vectors >= MIN_VECTORS_FOR_COSINES and median_cosine > 0
        if can_judge and mean_cosines[index] < MIN_COSINE_RATIO * median_cosine:
            return _describe_direction(mean_cosines, index)
        return ""

    return [
        _check_norm(norms, train_steps, index)
        or _check_component_norm("BatchNorm statistics", batchnorm_norms, index, MAX_BATCHNORM_NORM_RATIO)
        or check_direction(index)
        for index in range(num_vectors)
    ]


def find_fully_tuned_outliers(gram: DoubleArray, head_norms: DoubleArray, train_steps: DoubleArray) -> list[str]:
    """Screen the vectors of fully fine-tuned backbones by norm and direction.

    Hospitals with different patients barely agree in direction, so a direction is an outlier only if it opposes the
    others or is orthogonal to all of them.

    Args:
        gram: Inner products of the vectors, `(num_vectors, num_vectors)`.
        head_norms: Norms of the hospitals' trained heads, which `gram` excludes if each hospital fitted its own.
        train_steps: Length of each hospital's training, in any common unit.

    Returns:
        For each vector, why it is an outlier, or "" if it is not.
    """
    num_vectors = len(gram)
    norms = np.sqrt(np.diag(gram))
    mean_cosines = _mean_cosines(gram)
    pairwise_cosines = cosine_matrix(gram)

    def check_direction(index: int) -> str:
        if num_vectors < MIN_VECTORS_FOR_COSINES or norms[index] < NEGLIGIBLE_NORM_RATIO * np.median(norms):
            return ""
        peers = np.delete(np.arange(num_vectors), index)
        peer_agreement = _mean_cosines(gram[np.ix_(peers, peers)]).mean()
        is_noise = np.abs(pairwise_cosines[index, peers]).max() < MAX_NOISE_COSINE
        is_flipped = mean_cosines[index] < -peer_agreement / 2
        if peer_agreement > MIN_PEER_AGREEMENT and (is_noise or is_flipped):
            return _describe_direction(mean_cosines, index)
        return ""

    return [
        _check_norm(norms, train_steps, index)
        or _check_component_norm("head", head_norms, index, MAX_HEAD_NORM_RATIO)
        or check_direction(index)
        for index in range(num_vectors)
    ]


def _mean_cosines(gram: DoubleArray) -> DoubleArray:
    """Return each vector's mean cosine similarity to the other vectors."""
    pairwise_cosines = cosine_matrix(gram)
    means: DoubleArray = (pairwise_cosines.sum(axis=1) - np.diag(pairwise_cosines)) / max(len(gram) - 1, 1)
    return means


def _check_norm(norms: DoubleArray, train_steps: DoubleArray, index: int) -> str:
    """Return a reason if the vector is zero, or much longer than the others would be after its steps; otherwise ""."""
    if norms[index] == 0:
        return "it is all zeros: nothing was learnt"
    ratios = train_steps[index] / train_steps
    growth = np.maximum(ratios**MIN_GROWTH_EXPONENT, ratios**MAX_GROWTH_EXPONENT)  # in this vector's favour
    comparable = norms * np.clip(growth, 1 / MAX_NORM_GROWTH, MAX_NORM_GROWTH)
    median = float(np.median(comparable))
    robust_std = MAD_TO_STD * float(np.median(np.abs(comparable - median)))
    limit = max(median * MAX_NORM_RATIO, median + MAX_ROBUST_Z_SCORE * robust_std)
    if len(norms) < MIN_VECTORS_FOR_NORMS or median <= 0 or norms[index] <= limit:
        return ""
    allowance = "" if (ratios == 1).all() else ", allowing for their steps"
    return f"its norm is {norms[index] / median:.3g} times the median of {len(norms)} vectors{allowance}"


def _check_component_norm(component: str, norms: DoubleArray, index: int, max_ratio: float) -> str:
    """Return a reason if a part outside the Gram matrix (BatchNorm or head) is unusually large, otherwise ""."""
    median = float(np.median(norms))
    if len(norms) >= MIN_VECTORS_FOR_NORMS and 0 < median < norms[index] / max_ratio:
        return f"the norm of its {component} is {norms[index] / median:.3g} times the median of {len(norms)} vectors"
    return ""


def _describe_direction(mean_cosines: DoubleArray, index: int) -> str:
    return (
        f"its mean cosine to the others is {mean_cosines[index]:.3f}, "
        f"while the median of {len(mean_cosines)} vectors is {np.median(mean_cosines):.3f}"
    )
