"""Uses the reference set to detect vectors and feature statistics that would harm a model, such as swapped labels.

A hospital's *separation* of two classes is the distance between its two class means, divided by that distance in the
reference set. It is about 1 if the labels agree, and negative if they are swapped.

Tests: tests/aggregator/pipeline/test_harmful_vectors.py, tests/aggregator/pipeline/test_contradicting_hospitals.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from enum import Enum, auto
from itertools import permutations
from types import MappingProxyType
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.classification import balanced_accuracy, mean_accuracy_margins
from datavector.evaluation.patient_counts import EvaluationResults
from datavector.head.ridge import FeatureStatistics
from datavector.labels import Classes
from datavector.merge.vector_set import DoubleArray

# Limits of a hospital's separation. Many honest hospitals break them, so today they only name suspects.
MIN_SEPARATION = 0.2
MIN_SINGLE_CLASS_SEPARATION = 0.45  # if the hospital has only one class of the pair
MAX_SEPARATION = 3.0
# Reference images that a class needs to be checked at all, and to be checked at full strictness. The head is fitted on
# the same images, so few images make classes look better separated than they are.
MIN_CLASS_IMAGES = 10
FULL_STRICTNESS_CLASS_IMAGES = 40
# Tolerances, in standard deviations of a class mean: for the sampling of patients, and for a guest's DP noise.
SAMPLING_TOLERANCE_STDS = 2
NOISE_TOLERANCE_STDS = 3


class StatisticsRule(Enum):
    """The rule that excludes hospitals' feature statistics. A backbone keeps its rule, so that a rebuild is exact."""

    SEPARATION = auto()  # until DataVector 0.18: `find_contradicting_hospitals`
    HARM = auto()  # two classes are reversed, or the head is far less accurate: `MergedModel.screen`


def find_harmful_vectors(
    results: EvaluationResults | None,
    new_vectors: Set[str],
    evaluate_without: Callable[[frozenset[str]], EvaluationResults],
    classes: Sequence[str],
) -> dict[str, str]:
    """Return the vectors that make a model much worse on the reference set, as {vector name: reason}.

    This is a greedy forward selection: the new vectors are added one at a time, and a vector that makes the model
    significantly worse than the baseline without new vectors is flagged and removed again.

    Args:
        results: The model's evaluation results on the reference set; None without a reference set.
        new_vectors: Names of the model's vectors that have never been released.
        evaluate_without: Evaluates the model merged without the named vectors.
    """
    if not new_vectors or not results:
        return {}
    if not is_significantly_worse(results, 1.0):  # not even a perfect baseline would be significantly better
        return {}
    accepted_results = evaluate_without(frozenset(new_vectors))
    baseline = balanced_accuracy(accepted_results.confusion)
    if not is_significantly_worse(results, baseline):
        return {}
    harmful = {}
    excluded = set(new_vectors)
    for name in sorted(new_vectors):
        candidate_results = evaluate_without(frozenset(excluded - {name}))
        if is_significantly_worse(candidate_results, baseline):
            harmful[name] = _describe_harm(candidate_results, accepted_results, classes)
        else:
            accepted_results = candidate_results
            excluded.remove(name)
    return harmful


def is_significantly_worse(results: EvaluationResults, baseline: float) -> bool:
    """Whether the balanced accuracy is below `baseline` by more than the full width of its confidence interval.

    Chance, or a camera that differs from the hospitals', could explain a smaller difference.
    """
    _, half_width = mean_accuracy_margins(results.confusion, results.softmax_size)
    return baseline - balanced_accuracy(results.confusion) > 2 * half_width


def _describe_harm(with_vector: EvaluationResults, without_vector: EvaluationResults, classes: Sequence[str]) -> str:
    """Describe the confusion that a vector increases most, and its effect on the balanced accuracy."""
    increase = _confusion_rates(with_vector) - _confusion_rates(without_vector)
    np.fill_diagonal(increase, 0)
    label, prediction = np.unravel_index(increase.argmax(), increase.shape)
    label_name = classes[int(label)]
    predicted_name = classes[int(prediction)]
    return (
        f"with this vector, reference images of {label_name} are classified as {predicted_name}, and "
        f"balanced accuracy on the reference set is {balanced_accuracy(with_vector.confusion):.0%} instead of "
        f"{balanced_accuracy(without_vector.confusion):.0%}"
    )


def _confusion_rates(results: EvaluationResults) -> DoubleArray:
    """Return the confusion matrix with each row normalised to a sum of 1."""
    rates: DoubleArray = results.confusion / np.maximum(results.confusion.sum(axis=1, keepdims=True), 1)
    return rates


class _Separation(NamedTuple):
    """How far a hospital's mean of one class lies from another class, in units of that distance in the reference set.

    Attributes:
        value: The measured separation.
        tolerance: The deviation that noise and sampling error can explain.
        minimum: The lowest plausible separation.
    """

    value: float
    tolerance: float
    minimum: float


def find_contradicting_hospitals(
    weight: FloatArray,
    features: FloatArray,
    labels: NDArray[np.int64],
    statistics: Mapping[str, FeatureStatistics],
    classes: Classes,
    noise_stds: Mapping[str, DoubleArray] = MappingProxyType({}),
    *,
    sampling_error: bool = False,
) -> dict[str, str]:
    """Return the hospitals whose feature statistics contradict the reference set, as {hospital: reason}.

    Two classes that are separated in the reference set must be separated at a hospital too; swapped labels violate
    this. The difference between the hospital's two class means is measured in units of that difference in the reference
    set. A different camera shifts all of a hospital's means alike, so it has little effect. If the hospital has only
    one of the two classes, the reference set's mean of the other class takes the place of the missing mean.

    Args:
        weight: The provisional head's weight, shape (classes, dimensions). Two classes are compared along the
            difference of their rows.
        features: The reference set's features, one row per known label.
        labels: The class index of each row.
        statistics: Feature statistics by hospital.
        noise_stds: By guest, the standard deviation of the DP noise in each class mean, which is tolerated.
        sampling_error: Also tolerate the sampling error of a hospital's means, and treat the other class as missing if
            the hospital has fewer than MIN_CLASS_IMAGES images of it. False for base models in file formats
            before 7, so that their releases stay the same.
    """
    checked_classes = np.flatnonzero(np.bincount(labels) >= MIN_CLASS_IMAGES).tolist()
    pairs = [
        (label, other)
        for label, other in permutations(checked_classes, 2)
        if label // classes.softmax_size == other // classes.softmax_size  # they compete in the same softmax
    ]
    reasons = {}
    for name, sums in sorted(statistics.items()):
        noise = noise_stds.get(name, np.zeros(len(classes)))
        comparisons = []
        for label, other in pairs:
            separation = _measure_separation(
                (label, other),
                weight[label] - weight[other],
                features,
                labels,
                sums,
                noise,
                is_case_level=classes.is_case_level,
                sampling_error=sampling_error,
            )
            if separation is not None:
                slack = separation.value + separation.tolerance - separation.minimum
                lower_bound = separation.value - separation.tolerance
                comparisons.append((slack, lower_bound, classes[label], classes[other]))
        if not comparisons:
            continue
        min_slack, _, class_name, other_name = min(comparisons)
        if min_slack < 0:
            reasons[name] = f"its images of {class_name} look like the reference images of {other_name}"
        elif max(lower_bound for _, lower_bound, _, _ in comparisons) > MAX_SEPARATION:
            reasons[name] = "its images look like none of the reference images"
    return reasons


def _measure_separation(
    pair: tuple[int, int],
    axis: FloatArray,
    features: FloatArray,
    labels: NDArray[np.int64],
    hospital: FeatureStatistics,
    noise: DoubleArray,
    *,
    is_case_level: bool,
    sampling_error: bool,
) -> _Separation | None:
    """Measure along `axis` how far a hospital separates the first class of `pair` from the second.

    Returns None if the hospital lacks the first class, or if the reference set does not separate the two.
    """
    label, other = pair
    class_features = features[labels == label]
    other_features = features[labels == other]
    reference_mean = class_features.mean(axis=0) @ axis
    reference_other_mean = other_features.mean(axis=0) @ axis
    # A case-level model pools the features of a study's images. Those of negative and positive studies can be close,
    # so require a gap of one standard deviation.
    min_gap = np.std(features @ axis) if is_case_level else 0.0
    if not (hospital.counts[label] and reference_mean > reference_other_mean + min_gap):
        return None
    reference_gap = reference_mean - reference_other_mean

    has_other = hospital.counts[other] >= MIN_CLASS_IMAGES if sampling_error else hospital.counts[other] > 0
    mean = hospital.sums[label] / hospital.counts[label] @ axis
    other_mean = hospital.sums[other] / hospital.counts[other] @ axis if has_other else reference_other_mean
    value = float((mean - other_mean) / reference_gap)

    noise_std = np.hypot(noise[label], noise[other] if has_other else 0.0)
    tolerance = NOISE_TOLERANCE_STDS * float(noise_std * np.linalg.norm(axis) / reference_gap)
    if sampling_error:
        variance = np.mean([np.var(class_features @ axis), np.var(other_features @ axis)])
        variance *= 1 / hospital.counts[label] + (1 / hospital.counts[other] if has_other else 0)
        tolerance += SAMPLING_TOLERANCE_STDS * float(np.sqrt(variance) / reference_gap)

    if not has_other:
        return _Separation(value, tolerance, MIN_SINGLE_CLASS_SEPARATION)
    # The required separation rises linearly from 0 to MIN_SEPARATION with the number of reference images.
    reference_images = min(len(class_features), len(other_features))
    strictness = (reference_images - MIN_CLASS_IMAGES) / (FULL_STRICTNESS_CLASS_IMAGES - MIN_CLASS_IMAGES)
    return _Separation(value, tolerance, MIN_SEPARATION * min(strictness, 1))
