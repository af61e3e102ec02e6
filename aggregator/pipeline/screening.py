"""Hospitals whose vectors or sums would spoil a model, found with the site's images."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from itertools import permutations
from types import MappingProxyType

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.classification import balanced_accuracy, spread
from datavector.evaluation.patient_counts import Counts
from datavector.head.ridge import FeatureSums
from datavector.labels import Classes
from datavector.merge.vector_set import DoubleArray

# Limits of `contradicting_site`; bench/README.md says how often it errs.
LEAST_APART = 0.2
LEAST_WAY, MOST_WAY = 0.45, 3.0
# Images that the site must have of a class to judge by it, and to judge at full strictness. The last layer is solved
# from the same images: if they are few, classes seem to lie further apart than they do.
FEWEST_OF_CLASS, ENOUGH_OF_CLASS = 10, 40
STANDARD_ERRORS = 2  # of a hospital's class means: what its sample of patients may explain


def find_harmful(
    after: Counts | None,
    new: Set[str],
    without: Callable[[frozenset[str]], Counts],
    classes: Sequence[str],
) -> dict[str, str]:
    """The vectors that spoil a model, each with a sentence that says how.

    With them it does grossly worse on the site's images than without. Nobody is blamed by guessing: new vectors are
    added to what was there one at a time, and those that spoil it are taken out again.

    Args:
        after: the model's answers on the site's images; None without images, which tell nothing.
        new: its vectors that nobody could fetch in any model yet.
        without: the answers of the model without some of them.
    """
    found = dict[str, str]()
    if not new or not after or not is_worse(after, 1.0):  # no model could be that much better
        return found
    before = there = without(frozenset(new))
    if not is_worse(after, _reached(before)):
        return found
    left_out = set(new)
    for name in sorted(new):
        tried = without(frozenset(left_out - {name}))
        if is_worse(tried, _reached(before)):
            found[name] = _difference(tried, there, classes)
        else:
            there = tried
            left_out.remove(name)
    return found


def is_worse(after: Counts, before: float) -> bool:
    """True if a model is worse than another one by more than chance, or another camera, would explain.

    Args:
        before: the other one's balanced accuracy.
    """
    return before - _reached(after) > 2 * spread(after.confusion, after.rivals)[1]


def _reached(answers: Counts) -> float:
    return balanced_accuracy(answers.confusion)


def _difference(after: Counts, before: Counts, classes: Sequence[str]) -> str:
    """What a vector changes, and the mistake that it makes more often than any other, as a sentence."""
    shares = [each.confusion / np.maximum(each.confusion.sum(axis=1, keepdims=True), 1) for each in (after, before)]
    more = shares[0] - shares[1]
    np.fill_diagonal(more, 0)
    truth, taken = np.unravel_index(more.argmax(), more.shape)
    return (
        f"with it the site's images of {classes[truth]} are taken for {classes[taken]}, and the model's balanced "
        f"accuracy there is {_reached(after):.0%} instead of {_reached(before):.0%}"
    )


def contradicting_site(
    weight: FloatArray,
    features: FloatArray,
    labels: NDArray[np.int64],
    visits: Mapping[str, FeatureSums],
    classes: Classes,
    doubts: Mapping[str, DoubleArray] = MappingProxyType({}),
    *,
    sampling_error: bool = False,
) -> dict[str, str]:
    """The hospitals whose sums contradict the site's images, as sums of swapped labels do, each with the reason.

    Two classes that lie apart at the site must lie apart at a hospital, too. The way between the hospital's means of
    both is measured in units of the site's. Another camera moves all means of a hospital alike, and so changes little.
    If a hospital has only one of two classes, the place of its mean counts: 0 is the site's mean of the other class, 1
    the site's mean of this one.

    Args:
        weight: of the site's last layer. The way between two classes is measured in the direction in which this layer
            tells them apart.
        features, labels: of the site: a row for each known label, and its class.
        doubts: standard deviations of noise in the means of guests, by class. What noise explains is no contradiction.
        sampling_error: nor is what the sampling error of a hospital's means explains; and its classes of fewer than
            FEWEST_OF_CLASS images do not serve as the other class. Base models before datavector-base/7 are judged
            without this, so that their releases stay the same.
    """
    images = np.bincount(labels)
    judged = np.flatnonzero(images >= FEWEST_OF_CLASS).tolist()
    compared = [
        pair for pair in permutations(judged, 2) if pair[0] // classes.softmax_size == pair[1] // classes.softmax_size
    ]
    found = {}
    for name, sums in sorted(visits.items()):
        ways, noise = [], doubts.get(name, np.zeros(len(classes)))
        for own, other in compared:
            direction = weight[own] - weight[other]
            ours, theirs = (features[labels == each].mean(axis=0) @ direction for each in (own, other))
            # What counts of cases without a class are slices that hardly differ from those of cases with it.
            least_way = np.std(features @ direction) if classes.is_case_level else 0.0
            if sums.counts[own] and ours > theirs + least_way:
                both = sums.counts[other] >= FEWEST_OF_CLASS if sampling_error else sums.counts[other] > 0
                begin = sums.sums[other] / sums.counts[other] @ direction if both else theirs
                way = float((sums.sums[own] / sums.counts[own] @ direction - begin) / (ours - theirs))
                doubt = 3 * float(
                    np.hypot(noise[own], noise[other] * both) * np.linalg.norm(direction) / (ours - theirs)
                )
                if sampling_error:
                    variance = np.mean([np.var(features[labels == label] @ direction) for label in (own, other)])
                    variance *= 1 / sums.counts[own] + (1 / sums.counts[other] if both else 0)
                    doubt += STANDARD_ERRORS * float(np.sqrt(variance) / (ours - theirs))
                strictness = (min(images[own], images[other]) - FEWEST_OF_CLASS) / (ENOUGH_OF_CLASS - FEWEST_OF_CLASS)
                least = LEAST_APART * min(strictness, 1) if both else LEAST_WAY
                ways.append((way + doubt - least, way - doubt, classes[own], classes[other]))
        if not ways:
            continue
        left, _, own_class, other_class = min(ways)
        if left < 0:
            found[name] = f"its images of {own_class} look like the site's of {other_class}"
        elif max(way for _, way, _, _ in ways) > MOST_WAY:
            found[name] = "its images look like none of the site's"
    return found
