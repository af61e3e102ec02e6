"""Finds participants whose feature statistics have two classes the wrong way round, and so pull the head against it.

A participant's *contrast* of two classes is the difference of its own two class means. Another camera shifts both
alike, and a swap reverses the contrast. A weak contrast is no evidence: where the model cannot tell two classes apart,
a swap is not found. Nothing is imputed. `python -m bench.safeguards.screening` measures both error rates.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType

import numpy as np

from datavector.head.discriminant import SHRINKAGE
from datavector.head.nested_statistics import leading_dimensions
from datavector.head.ridge import TINY, FeatureStatistics, class_means, within_covariance
from datavector.labels import Classes
from datavector.merge.vector_set import DoubleArray

# Standard errors by which a contrast must oppose that of all others; or that of the reference set alone, because
# several hospitals may have made the same mistake.
MIN_REVERSAL = 2.0
MIN_REVERSAL_OF_REFERENCE = 4.0
MIN_IMAGES_TO_OUTVOTE = 5  # of each class in the reference set; with fewer, one odd image would exclude every hospital
# Honest contrasts differ however many images they have: by this variance, in units of that within a class.
BETWEEN_HOSPITAL_VARIANCE = 0.02


def find_swapped_classes(
    statistics: Mapping[str, FeatureStatistics],
    reference: FeatureStatistics,
    classes: Classes,
    noise_stds: Mapping[str, DoubleArray] = MappingProxyType({}),
) -> dict[str, str]:
    """Return {participant: reason}. The clearest case goes first, and then no longer testifies against the others.

    Args:
        statistics: Without padding, in the leading rows of one projection.
        noise_stds: By guest, the standard deviation of the DP noise in each class mean.
    """
    groups = np.arange(len(classes)) // classes.softmax_size
    pairs = np.argwhere(np.triu(groups[:, None] == groups, k=1))  # of classes that compete in one softmax
    can_outvote = (reference.counts[pairs] >= MIN_IMAGES_TO_OUTVOTE).all(axis=1)
    remaining = dict(statistics)
    reasons = {}
    while remaining:
        findings = []
        for name, candidate in remaining.items():
            noise = noise_stds.get(name, np.zeros(len(classes)))
            peers = [sums for other, sums in remaining.items() if other != name and other not in noise_stds]
            of_reference = _reversals(candidate, noise, [reference], pairs)
            of_all = _reversals(candidate, noise, [reference, *peers], pairs)
            evidence = np.maximum(of_all / MIN_REVERSAL, can_outvote * of_reference / MIN_REVERSAL_OF_REFERENCE)
            evidence[of_reference <= 0] = 0  # of two hospitals that disagree, only the reference set tells who is right
            findings.append((evidence.max(), name, pairs[evidence.argmax()].tolist()))
        strongest, name, (first, second) = max(findings)
        if not strongest > 1:
            break
        reasons[name] = f"its images of {classes[first]} look like the reference images of {classes[second]}"
        del remaining[name]
    return reasons


def _reversals(
    candidate: FeatureStatistics, noise: DoubleArray, peers: Sequence[FeatureStatistics], pairs: np.ndarray
) -> DoubleArray:
    """Return for each pair of classes by how many standard errors the candidate's contrast opposes the peers'.

    It is measured along the peers' discriminant axis, to which each contributes by the precision of its contrast.
    """
    contrasts, precisions = _contrasts(candidate, pairs)
    covariance = within_covariance(candidate)
    axes = np.zeros_like(contrasts)
    peer_variance = np.zeros(len(pairs))
    for whole in peers:
        size = min(whole.dimensions, candidate.dimensions)
        peer = leading_dimensions(whole, size)
        peer_contrasts, peer_precisions = _contrasts(peer, pairs)
        peer_covariance = within_covariance(peer)
        common = (peer_covariance + covariance[:size, :size]) / 2
        inverse = np.linalg.pinv((1 - SHRINKAGE) * common + SHRINKAGE * np.trace(common) / size * np.eye(size))
        axes[:, :size] += peer_precisions[:, None] * peer_contrasts @ inverse
        peer_variance += peer_precisions * _variances(contrasts[:, :size] @ inverse, peer_covariance)
    variance = _variances(axes, covariance) / np.maximum(precisions, TINY)
    variance += np.square(noise[pairs]).sum(axis=1) * np.square(axes).sum(axis=1)
    # Either contrast may be mere noise, so the larger of the two errors counts.
    reversals: DoubleArray = -(axes * contrasts).sum(axis=1) / np.sqrt(np.maximum(variance, peer_variance).clip(TINY))
    return reversals


def _contrasts(statistics: FeatureStatistics, pairs: np.ndarray) -> tuple[DoubleArray, DoubleArray]:
    """Return each pair's contrast, shape (pairs, dimensions), and its precision; both are 0 if a class is missing."""
    counts = statistics.counts[pairs]
    has_both = (counts >= 1).all(axis=1)
    first, second = class_means(statistics)[pairs.T]
    variances = (1 / np.maximum(counts, 1)).sum(axis=1) + BETWEEN_HOSPITAL_VARIANCE
    return has_both[:, None] * (first - second), has_both / variances


def _variances(axes: DoubleArray, covariance: DoubleArray) -> DoubleArray:
    variances: DoubleArray = (axes @ covariance * axes).sum(axis=1)
    return variances
