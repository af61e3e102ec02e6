"""Finds data vectors with gross faults, for an operator to review: untrained, outsized, random, flipped or too short.

Noise hides the direction of a vector's matrices, so a vector is judged mostly on its *biases*: the tensors of one
dimension, which are the biases and the normalisation layers. They get neither noise nor weight decay. A vector's *size*
is their root mean square, in units of the recipe's learning rate. One AdamW step gives about 0.6.

`python -m bench.safeguards.guards` measures the limits on real vectors.

Tests: tests/datavector/merge/test_outliers.py.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
from threadpoolctl import threadpool_limits

from datavector.artifacts.base_model import BaseModelFolder
from datavector.merge.engine import MergeInput, head_vectors, open_vector_set
from datavector.merge.vector_set import DoubleArray, cosine_matrix

UNTRAINED_SIZE = 0.02  # far below a single step

MIN_VECTORS_FOR_NORMS = 3  # Of two vectors, either could be the outlier.
# A norm is outsized only if it exceeds both a multiple of the median, and this many robust standard deviations.
MAX_NORM_RATIO = 3.0
MAX_HEAD_NORM_RATIO = 10.0
MAX_ROBUST_Z_SCORE = 5.0
MAD_TO_STD = 1.4826  # Converts a median absolute deviation to the standard deviation of a normal distribution.
# A norm grows as the steps to a power between these two: a random walk has 0.5, and a straight line 1.
MIN_GROWTH_EXPONENT = 0.5
MAX_GROWTH_EXPONENT = 0.75
MAX_NORM_GROWTH = 5.0  # Caps that growth, because a hospital could overstate its dataset size, and so its steps.

MIN_VECTORS_FOR_COSINES = 4  # Of three hospitals, two with similar images would make the third look like an outlier.
MAX_RANDOM_COSINE = 4.0  # in standard deviations of a random vector's cosine
MIN_PEER_AGREEMENT = 2 * MAX_RANDOM_COSINE  # A direction is judged only if the others have this mean cosine.

# A cohort hides each vector in the sum of several. If the others are negligible, the sum is that vector.
# A vector is too short only if it is below both limits. With the first, a huge faulty vector condemns no other.
SHORT_SIZE = 1.0
MIN_LENGTH_RATIO = 0.2  # To the longest vector, whose cosine to the sum of the two is then 0.98.


@dataclass(frozen=True, eq=False)
class VectorMeasures:
    """What screening knows of some vectors. All of it is without their noise.

    Attributes:
        gram: Inner products over all tensors but the head's, `(num_vectors, num_vectors)`.
        bias_gram: The same over the biases.
        head_norms: Of the change to the head, `(num_vectors,)`.
        sizes: `(num_vectors,)`.
        num_biases: The number of elements behind `bias_gram`.
    """

    gram: DoubleArray
    bias_gram: DoubleArray
    head_norms: DoubleArray
    sizes: DoubleArray
    num_biases: int

    def subset(self, indices: list[int]) -> VectorMeasures:
        pairs = np.ix_(indices, indices)
        return replace(
            self,
            gram=self.gram[pairs],
            bias_gram=self.bias_gram[pairs],
            head_norms=self.head_norms[indices],
            sizes=self.sizes[indices],
        )


def measure_vectors(base: BaseModelFolder, vectors: Sequence[MergeInput]) -> VectorMeasures:
    """Measure vectors in one pass over their files. A network without biases is measured on all of its tensors."""
    with open_vector_set(base, vectors) as vector_set, threadpool_limits(1, "blas"):
        biases = [tensor for tensor in vector_set.tensors if len(tensor.shape) < 2] or vector_set.tensors
        bias_gram = vector_set.gram_of(biases)
        head_norms = np.sqrt(np.diag(head_vectors(base, vector_set).gram))
    num_biases = sum(tensor.elements for tensor in biases)
    sizes = np.sqrt(np.diag(bias_gram) / num_biases) / base.recipe.learning_rate
    return VectorMeasures(vector_set.gram, bias_gram, head_norms, sizes, num_biases)


def find_outliers(measures: VectorMeasures, train_steps: DoubleArray) -> list[str]:
    """Return for each vector why it must not be merged, or "".

    Each check sees only the vectors that passed the earlier ones, so that untrained vectors cannot outvote trained
    ones, and a far too long vector does not make the others seem too short.

    Args:
        train_steps: Length of each hospital's training, in any common unit.
    """
    checks: tuple[Callable[[VectorMeasures, DoubleArray, int], str], ...] = (
        _check_trained,
        _check_norms,
        _check_direction,
        _check_long_enough,
    )
    reasons = [""] * len(train_steps)
    for check in checks:
        passed = [index for index, reason in enumerate(reasons) if not reason]
        peers = measures.subset(passed)
        for position, index in enumerate(passed):
            reasons[index] = check(peers, train_steps[passed], position)
    return reasons


def _check_trained(measures: VectorMeasures, _train_steps: DoubleArray, index: int) -> str:
    is_untrained = measures.sizes[index] < UNTRAINED_SIZE
    return "nothing was learnt: its biases and norms are all but unchanged" if is_untrained else ""


def _check_norms(measures: VectorMeasures, train_steps: DoubleArray, index: int) -> str:
    """Return a reason if a part of the vector is much longer than the others' would be after its steps."""
    if len(train_steps) < MIN_VECTORS_FOR_NORMS:
        return ""
    ratios = train_steps[index] / train_steps
    growth = np.maximum(ratios**MIN_GROWTH_EXPONENT, ratios**MAX_GROWTH_EXPONENT)  # in this vector's favour
    for subject, norms, max_ratio in (
        ("its norm", np.sqrt(np.diag(measures.gram)), MAX_NORM_RATIO),
        ("the norm of its biases", measures.sizes, MAX_NORM_RATIO),
        ("the norm of its head", measures.head_norms, MAX_HEAD_NORM_RATIO),
    ):
        comparable = norms * np.clip(growth, 1 / MAX_NORM_GROWTH, MAX_NORM_GROWTH)
        median = float(np.median(comparable))
        robust_std = MAD_TO_STD * float(np.median(np.abs(comparable - median)))
        if median > 0 and norms[index] > max(median * max_ratio, median + MAX_ROBUST_Z_SCORE * robust_std):
            allowance = "" if (ratios == 1).all() else ", allowing for their steps"
            return f"{subject} is {norms[index] / median:.3g} times the median of {len(norms)} vectors{allowance}"
    return ""


def _check_direction(measures: VectorMeasures, _train_steps: DoubleArray, index: int) -> str:
    """Return a reason if the vector opposes the others, or is orthogonal to all of them, although they agree.

    Hospitals with different patients barely agree in direction, so a low cosine alone is no evidence.
    """
    num_vectors = len(measures.sizes)
    if num_vectors < MIN_VECTORS_FOR_COSINES:
        return ""
    cosines = cosine_matrix(measures.bias_gram)
    peers = np.delete(np.arange(num_vectors), index)
    peer_agreement = cosines[np.ix_(peers, peers)][np.triu_indices(len(peers), 1)].mean()
    to_peers = cosines[index, peers]
    random_std = 1 / math.sqrt(measures.num_biases)
    is_random = np.abs(to_peers).max() < MAX_RANDOM_COSINE * random_std
    is_flipped = to_peers.mean() < -peer_agreement / 2
    if peer_agreement > MIN_PEER_AGREEMENT * random_std and (is_random or is_flipped):
        return f"its mean cosine to the others is {to_peers.mean():.3f}, while theirs is {peer_agreement:.3f}"
    return ""


def _check_long_enough(measures: VectorMeasures, _train_steps: DoubleArray, index: int) -> str:
    size = measures.sizes[index]
    longest = measures.sizes.max()
    if size < min(SHORT_SIZE, MIN_LENGTH_RATIO * longest):
        return f"it is only {size / longest:.2g} times as long as the longest vector, which a release would then reveal"
    return ""
