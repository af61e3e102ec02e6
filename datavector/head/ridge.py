"""The closed-form head: a linear classifier on a merged network's features, solved from sums over images.

A place is a hospital or the site. Each place sums over its images: their number and features by class, and one second
moment over all classes. The pooled sums determine the head, even if places hold different classes. The site sums all
features of its images. Hospitals sum features in few directions, for privacy: if a second moment had as many directions
as there are images, anybody could tell whether a picture was among them.

The method is a ridge regression on the classes (Hoerl and Kennard, doi 10.1080/00401706.1970.10488634). Each class
weighs the same, however many images it has: classes are taken to share one covariance around their means. The solution
is drawn to a given head instead of to zero (targeted ridge regression, arXiv 1509.09169).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.errors import ArtifactError, DataVectorError, WrongLayout
from datavector.evaluation.classification import capped
from datavector.labels import known_labels
from datavector.merge.vector_set import DoubleArray

IMAGES_PER_DIRECTION = 8  # a place has at least so many; docs/privacy.md says what fewer would reveal
MOST_OF_HEADS = 32  # directions of heads. So a hospital with 256 images always has enough for them
MOST_DIRECTIONS = 100  # with more, large hospitals' models gained nothing


@dataclass(frozen=True, eq=False)
class FeatureSums:
    """The sums of one place over its images' features h, which a network gives to its head. All values are finite.

    Attributes:
        counts: float64, shape (classes,): images of each class.
        sums: float64, shape (classes, features): sum of h over each class's images.
        second: float64, shape (features, features): sum of h h^T over all the images that are counted; symmetric.
    """

    counts: DoubleArray
    sums: DoubleArray
    second: DoubleArray

    def __post_init__(self) -> None:
        remedy = "sum the features again, with a matching version"
        classes, features = self.sums.shape if self.sums.ndim == 2 else (-1, -1)
        if self.counts.shape != (classes,) or self.second.shape != (features, features) or (self.counts < 0).any():
            raise WrongLayout(
                f"sums of features have shapes {self.counts.shape}, {self.sums.shape} and {self.second.shape}, "
                "or a negative count",
                remedy=remedy,
            )
        if not all(np.isfinite(each).all() for each in (self.counts, self.sums, self.second)):
            raise ArtifactError("sums of features hold NaN or infinity", remedy=remedy)


def sum_features(features: ArrayLike, labels: ArrayLike, classes: int) -> FeatureSums:
    """Sums features by class. With several labels, an image counts for each that is known.

    Args:
        features: shape (images, features).
        labels: as `datavector.labels.Labels`.
    """
    images, truth = known_labels(labels)
    return sum_values(np.asarray(features)[images], truth, classes)


def sum_values(features: ArrayLike, labels: NDArray[np.int64], classes: int) -> FeatureSums:
    """Sums features by class. There is a row for each label."""
    values = np.asarray(features, dtype=np.float64)
    sums = np.zeros((classes, values.shape[1]))
    np.add.at(sums, labels, values)
    return FeatureSums(np.bincount(labels, minlength=classes).astype(np.float64), sums, values.T @ values)


def weigh_sums(places: Sequence[FeatureSums], softmax_size: int) -> list[FeatureSums]:
    """Scales the sums of places so that none weighs more than all the others, however many images it has.

    Each group of rivals (`datavector.labels`) is weighed alone, as few places may know it.
    """
    if not places or len({each.sums.shape for each in places}) > 1:
        raise DataVectorError("there are no sums of features, or of different models", remedy="pool those of one model")
    images = np.array([each.counts.reshape(-1, softmax_size).sum(axis=1) for each in places])
    weights = np.repeat(capped(images) / np.maximum(images, 1), softmax_size, axis=1)
    return [_weighed(each, own) for each, own in zip(places, weights, strict=True)]


def _weighed(place: FeatureSums, weights: DoubleArray) -> FeatureSums:
    """The sums with a weight for each class. Means stay, and so does the covariance around them."""
    means = place.sums / np.maximum(place.counts, 1)[:, None]
    counts, images = weights * place.counts, max(place.counts.sum(), 1)
    within = place.second - (means.T * place.counts) @ means
    return FeatureSums(counts, counts[:, None] * means, counts.sum() / images * within + (means.T * counts) @ means)


def add_sums(places: Sequence[FeatureSums]) -> FeatureSums:
    """The sums of several places together."""
    kinds = ("counts", "sums", "second")
    return FeatureSums(*(np.asarray(sum(getattr(each, kind) for each in places)) for kind in kinds))


def choose_directions(head: FloatArray, hospitals: Sequence[FloatArray], count: int, softmax_size: int) -> FloatArray:
    """The directions in which hospitals sum features: those that tell classes apart.

    The directions of the site's head come first, then the strongest that the hospitals' own heads add.

    Args:
        head: float32, shape (classes, features).
        hospitals: the weights of their own heads, of the same shape.
        count: the largest number of directions.
        softmax_size: as in `datavector.labels`.
    Returns:
        float32, shape (directions, features): orthonormal rows.
    """
    found = _orthonormal(_centred(head, softmax_size))
    others = np.concatenate([_centred(each, softmax_size) for each in hospitals])
    found = np.concatenate([found, _orthonormal(others - others @ found.T @ found)])
    return found[:count].astype(FLOAT)


def add_directions(directions: FloatArray, features: FloatArray, images: Sequence[int]) -> FloatArray:
    """The directions, then those in which the site's images vary most beside them.

    They are so few that each hospital with enough images for the first ones has enough for all, and the site, too.

    Args:
        directions: as `choose_directions` returns them.
        features: of the site's images, shape (images, features).
        images: training images of each hospital.
    """
    able = (number // IMAGES_PER_DIRECTION for number in images)
    most = min((count for count in able if count >= len(directions)), default=0)
    most = min(most, len(directions) + len(features) // IMAGES_PER_DIRECTION, MOST_DIRECTIONS)
    left = _centred(features, len(features))
    found = _orthonormal(left - left @ directions.T @ directions)
    return np.concatenate([directions, found[: max(most - len(directions), 0)]]).astype(FLOAT)


def count_directions(images: Sequence[int], ways: int) -> int:
    """The largest number of heads' directions for which half of the hospitals, and at least two, have images.

    Args:
        images: training images of each hospital.
        ways: the fewest directions that can tell all rivals apart.
    Returns:
        0 if there would be fewer than `ways`.
    """
    able = sorted((number // IMAGES_PER_DIRECTION for number in images), reverse=True)
    most = min(able[: max((len(able) + 1) // 2, 2)][-1], MOST_OF_HEADS)
    return most if most >= ways else 0


def _centred(weight: FloatArray, softmax_size: int) -> DoubleArray:
    """The part of a head that tells rivals apart: adding one vector to all their rows changes no answer."""
    groups = weight.astype(np.float64).reshape(-1, softmax_size, weight.shape[1])
    centred: DoubleArray = (groups - groups.mean(axis=1, keepdims=True)).reshape(weight.shape)
    return centred


def _orthonormal(rows: DoubleArray) -> DoubleArray:
    """An orthonormal basis of what the rows span, the strongest direction first."""
    _, strengths, directions = np.linalg.svd(rows, full_matrices=False)
    kept: DoubleArray = directions[strengths > 1e-6 * max(strengths.max(initial=0.0), 1e-30)]
    return kept


def solvable(given: FeatureSums, softmax_size: int) -> bool:
    """True if there are images of two rivals, so that there is anything to tell apart."""
    return bool((given.counts > 0).reshape(-1, softmax_size).sum(axis=1).max() >= 2)


def solve_heads(
    given: FeatureSums, weight: FloatArray, bias: FloatArray, softmax_size: int, *, strength: float, kept: float = 0.0
) -> tuple[FloatArray, FloatArray]:
    """`solve_head` for each group of rivals, as if it were a model of its own.

    All groups share one covariance around their classes' means. A group with images of fewer than two classes keeps the
    other head's answers.
    """
    counts = given.counts[:, None]
    means = given.sums / np.maximum(counts, 1)
    within = (given.second - means.T @ (counts * means)) / max(counts.sum(), 1)
    weight, bias = weight.copy(), bias.copy()
    for first in range(0, len(counts), softmax_size):
        own = slice(first, first + softmax_size)
        second = counts[own].sum() * within + means[own].T @ (counts[own] * means[own])
        sums = FeatureSums(given.counts[own], given.sums[own], second)
        if solvable(sums, softmax_size):
            weight[own], bias[own] = solve_head(sums, weight[own], bias[own], strength=strength, kept=kept)
    return weight, bias


def solve_head(
    given: FeatureSums, weight: FloatArray, bias: FloatArray, *, strength: float, kept: float = 0.0
) -> tuple[FloatArray, FloatArray]:
    """The head that the sums determine, starting from another one.

    A class without images keeps the other head's answers relative to the other classes', scaled to the new ones.

    Args:
        given: the sums of all places together.
        weight: of the other head, shape (classes, features).
        bias: of the other head, shape (classes,).
        strength: how strongly the result is drawn to the other head: in units of the features' mean variance.
        kept: share of the other head's answers that stays at the centre of the features, between the classes' means.
            With 0, all classes are equally likely there.
    Returns:
        float32: weight, shape (classes, features), and bias, shape (classes,). If n classes have images, their logits
        are fitted by least squares to n - 1 for an image's own class and -1 for the others. Probabilities are then
        about right where classes are hard to tell apart.
    """
    if not solvable(given, len(given.counts)):
        known = f"{np.count_nonzero(given.counts)} of {len(given.counts)} classes"
        raise DataVectorError(f"features came of {known}, and a head needs two", remedy="sum images of more classes")
    if weight.shape != given.sums.shape or bias.shape != given.counts.shape:
        raise WrongLayout(
            f"the head has shapes {weight.shape} and {bias.shape}, the features' sums {given.sums.shape}",
            remedy="solve with the features of the same model",
        )
    present = given.counts > 0
    counts = given.counts[present]
    classes, features = len(counts), given.sums.shape[1]
    means = given.sums[present] / counts[:, None]
    centre = means.mean(axis=0)
    offsets = means - centre  # they sum to zero, and so do the logits of the classes with images
    within = (given.second - means.T @ (counts[:, None] * means)) / counts.sum()
    # Features that hardly vary leave rounding errors; with as much on the diagonal no variance is below them.
    rounding = np.finfo(np.float64).eps * np.trace(given.second) / counts.sum()
    covariance = within + offsets.T @ offsets / classes + rounding * np.eye(features)
    cross = offsets / classes  # covariance of the classes, as 0 and 1, and the features

    # The classes with images: a ridge regression on what the other head's answers miss.
    other = weight - weight[present].mean(axis=0, dtype=np.float64)
    target = max(_fit(other[present], cross, covariance), 0.0) * other[present]  # 0 where it is mostly wrong
    shrinkage = strength * (np.trace(covariance) / features or 1.0)
    missed = cross - target @ covariance
    solved = target + np.linalg.solve(covariance + shrinkage * np.eye(features), missed.T).T
    solved *= classes * _fit(solved, cross, covariance)  # shrinkage had made its answers too small

    # Those without keep the other head's rows, at the size of the solved ones.
    before, after = _spread(other[present], covariance), _spread(solved, covariance)
    size = np.sqrt(after / before) if before > 0 else 1.0
    answers = weight @ centre + bias
    all_weights = size * other
    all_weights[present] = solved
    at_centre = np.where(present, kept, 1.0) * size * (answers - answers[present].mean())
    found = all_weights.astype(FLOAT), (at_centre - all_weights @ centre).astype(FLOAT)
    if not all(np.isfinite(each).all() for each in found):
        raise ArtifactError("the closed-form head is not finite", remedy="check the images that were summed")
    return found


def _fit(weight: DoubleArray, cross: DoubleArray, covariance: DoubleArray) -> float:
    """The factor with which the weight's answers fit the classes best, by least squares; 0 if they never vary."""
    spread = _spread(weight, covariance)
    return float(np.sum(weight * cross) / spread) if spread > 0 else 0.0


def _spread(weight: DoubleArray, covariance: DoubleArray) -> float:
    """The sum of the variances of the weight's answers."""
    return float(np.sum((weight @ covariance) * weight))
