"""Evaluation results count patients, not images, and suppress classes with few patients."""

import tracemalloc

import numpy as np
import pytest

from datavector.evaluation.classification import balanced_accuracy
from datavector.evaluation.patient_counts import (
    EvaluationResults,
    PatientIndex,
    capped_total,
    evaluate_logits,
    evaluate_subgroups,
    sum_results,
)

CONFIDENT_LOGITS = np.array([[4.0, 0.0], [0.0, 4.0]])  # one row per predicted class


def test_multiple_images_of_one_patient_count_once():
    results = evaluate_logits([0] * 5 + [1], CONFIDENT_LOGITS[[0, 0, 0, 0, 1, 1]], ["a"] * 5 + ["b"])
    assert results.confusion.tolist() == [[1, 0], [0, 1]]
    assert results.scores is not None
    assert results.scores.sum(axis=2).tolist() == [[1, 1], [1, 1]]


def test_patient_index_has_one_entry_per_label_and_per_image_without_id():
    patient_index = PatientIndex.from_labels([0, 1, 1, 0, 0], ["a", "a", "a", "", ""])
    assert patient_index.entry_indices.tolist() == [0, 1, 1, 2, 3]
    assert patient_index.labels.tolist() == [0, 1, 0, 0]
    assert PatientIndex.from_labels([0, 0]).labels.tolist() == [0, 0]


def test_class_below_min_patients_is_suppressed():
    labels = [0] * 6 + [1] * 6
    patients = [*"abcdef", *"gggggg"]
    results = evaluate_logits(labels, CONFIDENT_LOGITS[labels], patients, min_patients=5)
    assert results.confusion.tolist() == [[6, 0], [0, 0]]
    assert results.patients == 6


def test_rare_classes_are_pooled_into_one_group():
    labels = np.repeat([0, 1, 2, 3], [6, 3, 2, 0])
    predictions = np.array([0] * 6 + [0, 0, 1] + [0, 3])
    results = evaluate_logits(labels, 4 * np.eye(4)[predictions], min_patients=5)
    assert results.rare_classes is not None
    assert (
        results.patients,
        results.rare_classes.correct_and_total.tolist(),
        results.rare_classes.answers.tolist(),
    ) == (
        11,
        [1, 5],
        [3, 0, 0, 0],
    ), "predictions of rare classes may be correct, and would reveal the labels"
    assert results.scores is not None
    negatives, positives = results.scores.sum(axis=2).T
    assert (negatives[0], positives[0]) == (5, 6), "they count as negatives of the reported class"
    assert (negatives[1:].tolist(), positives[1:].tolist()) == ([6] * 3, [0] * 3), "their rare classes are not revealed"
    assert (
        evaluate_logits(
            labels[:-1], CONFIDENT_LOGITS[[0]][:, [0, 1, 1, 1]].repeat(10, axis=0), min_patients=5
        ).rare_classes
        is None
    )


def test_small_subgroups_and_their_complements_are_suppressed():
    labels = [0] * 20 + [1] * 12
    sexes = ["female"] * 10 + ["male"] * 10 + ["female"] * 9 + ["male"] * 3
    attributes = [{"sex": sex} for sex in sexes]
    subgroups = evaluate_subgroups(labels, CONFIDENT_LOGITS[labels], [], attributes, 5)
    assert {group: scores.sum(axis=2)[:, 1].tolist() for group, scores in subgroups.items()} == {
        ("sex", "female"): [10, 0],
        ("sex", "male"): [10, 0],
    }, "9 women among 12 positives would reveal the 3 men"
    with_missing_sex = [{"sex": sex if index else ""} for index, sex in enumerate(sexes)]
    assert evaluate_subgroups(labels, CONFIDENT_LOGITS[labels], [], with_missing_sex, 5) == {}


def test_subgroups_omit_findings_suppressed_in_the_total():
    labels = np.array([[index % 2, 0] for index in range(40)])  # nobody has the second finding
    attributes = [{"sex": "female" if index < 20 else "male"} for index in range(40)]
    subgroups = evaluate_subgroups(labels, np.zeros((40, 4)), [], attributes, 5)
    assert [scores[2:].any() for scores in subgroups.values()] == [False, False]


def make_results(*rows: tuple[int, int], scores: np.ndarray | None = None) -> EvaluationResults:
    return EvaluationResults(np.array(rows), np.zeros((10, 3)), scores)


def test_sum_results_adds_confusion_matrices_and_histograms():
    north, south = (evaluate_logits([0, 1], CONFIDENT_LOGITS[[0, prediction]]) for prediction in (0, 1))
    total = sum_results([north, south, make_results((1, 0), (0, 0))])
    assert total.confusion.tolist() == [[3, 0], [1, 1]]
    assert total.scores is not None
    assert total.scores.sum() == 8, "an older agent sends no histograms"
    assert sum_results([make_results((1, 0), (0, 0))]).scores is None


def test_pooling_needs_memory_for_few_confusion_matrices():
    result = evaluate_logits(np.arange(200), np.eye(200))
    tracemalloc.start()
    sum_results([result] * 100)
    capped_total([result.confusion] * 100, [200] * 100)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 5 * result.confusion.nbytes


def test_capped_total_limits_huge_hospital_to_weight_of_all_others():
    matrices = [np.array([[50, 50], [50, 50]])] * 2 + [np.diag([500_000, 500_000])]
    assert capped_total(matrices, [200, 200, 1_000_000]).tolist() == [[300, 100], [100, 300]]


def test_capped_total_leaves_small_hospitals_uncapped():
    matrices = [np.diag([90, 90]), np.diag([5, 8])]
    assert capped_total(matrices, [180, 13]).tolist() == [[95, 0], [0, 98]]


def test_capped_total_preserves_error_rate_of_large_hospital():
    matrices = [np.array([[1500, 0], [40, 460]]), np.array([[10, 0], [0, 10]])]
    assert balanced_accuracy(capped_total(matrices, [2000, 20])) == pytest.approx((1 + (46 + 10) / 60) / 2)
