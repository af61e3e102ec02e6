"""Vectors that are out of line with the others, for a person to decide about.

Norms and directions tell gross faults: values out of proportion, noise, a flipped sign. They do not tell a hospital
that trained on wrong labels.
"""

from __future__ import annotations

import numpy as np

from datavector.merge.vector_set import DoubleArray, cosines

FEWEST_VECTORS = 3  # among fewer vectors, none can be out of line with the others
TIMES = 3.0  # a norm may be so many times the median
STATISTICS_TIMES = 100.0  # the same for BatchNorm statistics, which differ as hospitals' devices do
DEVIATIONS = 5.0  # a norm may also be so many robust standard deviations above the median
MAD = 1.4826  # from the median absolute deviation to a normal distribution's standard deviation
# Of three hospitals, two with much the same images would make the third look odd.
FEWEST_DIRECTIONS = 4
LEAST_COSINE = 0.1  # of the median of all mean cosines: noise has a thousandth of it, a flipped sign a negative one

# The limits for fully fine-tuned networks, whose honest vectors are nearly orthogonal.
STEPS_EXPONENT = 0.75  # a norm may grow as this power of the steps: a random walk has 0.5, a straight line 1
MAX_ALLOWANCE = 5.0  # but by no more than this factor: the number of images is only what a hospital claims
HEAD_TIMES = 10.0  # a trained head's norm may be so many times the median
NOISE_COSINE = 0.002  # ten times what noise of 21 million values has with anything; honest vectors have 0.02 or more
LEAST_AGREEMENT = 0.02  # directions are judged only if the other vectors have this mean cosine among themselves
NEGLIGIBLE = 0.05  # of the median norm: a hospital with one class sends only weight decay, whose direction is no matter


def find_outliers(gram: DoubleArray, statistics: DoubleArray) -> list[str]:
    """The reason for which each vector is out of line, with the figure; "" for a vector that is not.

    Args:
        gram: the vectors' inner products, as `gram_matrix` gives them.
        statistics: the norms of their BatchNorm statistics, which `gram` leaves out.
    """
    count = len(gram)
    norms = np.sqrt(np.diag(gram))
    mean_cosines = _mean_cosines(gram)
    usual_cosine = float(np.median(mean_cosines))

    def reason(index: int) -> str:
        is_unrelated = (
            count >= FEWEST_DIRECTIONS and usual_cosine > 0 and mean_cosines[index] < LEAST_COSINE * usual_cosine
        )
        return (
            _too_long(norms, index)
            or _too_large("BatchNorm statistics", statistics, index, STATISTICS_TIMES)
            or (_odd_direction(mean_cosines, index) if is_unrelated else "")
        )

    return [reason(index) for index in range(count)]


def find_fully_tuned_outliers(gram: DoubleArray, heads: DoubleArray, steps: DoubleArray) -> list[str]:
    """`find_outliers` for vectors of fully fine-tuned networks.

    A larger hospital takes more steps, so its vector may be longer. Hospitals with different patients hardly agree in
    direction, so only a vector that opposes the others, or is orthogonal to every one, is out of line.

    Args:
        heads: the norms of the hospitals' trained heads, which `gram` leaves out.
        steps: of each training, in any unit.
    """
    count = len(gram)
    norms = np.sqrt(np.diag(gram))
    allowances = np.clip((steps / np.median(steps)) ** STEPS_EXPONENT, 1, MAX_ALLOWANCE)
    mean_cosines = _mean_cosines(gram)
    matrix = cosines(gram)

    def has_odd_direction(index: int) -> bool:
        if count < FEWEST_DIRECTIONS or norms[index] < NEGLIGIBLE * np.median(norms):
            return False
        others = np.delete(np.arange(count), index)
        agreement = _mean_cosines(gram[np.ix_(others, others)]).mean()
        is_noise = np.abs(matrix[index, others]).max() < NOISE_COSINE
        is_flipped = mean_cosines[index] < -agreement / 2
        return bool(agreement > LEAST_AGREEMENT and (is_noise or is_flipped))

    def reason(index: int) -> str:
        return (
            _too_long(norms, index, allowances[index])
            or _too_large("head", heads, index, HEAD_TIMES)
            or (_odd_direction(mean_cosines, index) if has_odd_direction(index) else "")
        )

    return [reason(index) for index in range(count)]


def _mean_cosines(gram: DoubleArray) -> DoubleArray:
    """The mean of each vector's cosines to the others."""
    matrix = cosines(gram)
    means: DoubleArray = (matrix.sum(axis=1) - np.diag(matrix)) / max(len(gram) - 1, 1)
    return means


def _too_long(norms: DoubleArray, index: int, allowance: float = 1.0) -> str:
    """The reason if a vector is zero, or much longer than the others. A short one does no harm."""
    if norms[index] == 0:
        return "all of it is 0: nothing was learnt"
    median = float(np.median(norms))
    deviation = MAD * float(np.median(np.abs(norms - median)))
    limit = max(median * TIMES * allowance, median + DEVIATIONS * deviation)
    if len(norms) < FEWEST_VECTORS or median <= 0 or norms[index] <= limit:
        return ""
    return f"its norm is {norms[index] / median:.3g} times the median of {len(norms)} vectors"


def _too_large(part: str, norms: DoubleArray, index: int, times: float) -> str:
    """The reason if a part of a vector that merge methods do not see is out of proportion."""
    median = float(np.median(norms))
    if len(norms) >= FEWEST_VECTORS and 0 < median < norms[index] / times:
        return f"the norm of its {part} is {norms[index] / median:.3g} times the median of {len(norms)} vectors"
    return ""


def _odd_direction(mean_cosines: DoubleArray, index: int) -> str:
    usual = f"the median of {len(mean_cosines)} vectors {np.median(mean_cosines):.3f}"
    return f"its mean cosine to the others is {mean_cosines[index]:.3f}, {usual}"
