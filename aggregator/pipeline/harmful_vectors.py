"""Finds the vectors that make a model much less accurate on the held-out part of the reference set.

Tests: tests/aggregator/pipeline/test_harmful_vectors.py.
"""

from collections.abc import Callable, Sequence, Set

import numpy as np

from datavector.evaluation.classification import balanced_accuracy, mean_accuracy_margins
from datavector.evaluation.patient_counts import EvaluationResults
from datavector.merge.vector_set import DoubleArray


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
