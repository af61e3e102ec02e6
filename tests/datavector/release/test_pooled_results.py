"""A release's metrics match those computed from the raw predictions, and account for every patient."""

from dataclasses import replace

import numpy as np
import pytest

from datavector.evaluation.patient_counts import PatientEvaluation, PatientFlow, evaluate_logits
from datavector.release.pooled_results import add_hospital_results, evaluate_reference_set, stratify_scores

CLASSES = 4


def sample_logits(patients: dict[int, int], seed: int, separation: float = 2.0) -> tuple[np.ndarray, np.ndarray]:
    """Return labels and logits for the given number of patients per class."""
    random = np.random.default_rng(seed)
    labels = np.repeat(list(patients), list(patients.values()))
    return labels, random.normal(separation * np.eye(CLASSES)[labels], 1)


def hospital_result(patients: dict[int, int], seed: int = 0) -> PatientEvaluation:
    labels, logits = sample_logits(patients, seed)
    results = evaluate_logits(labels, logits, min_patients=5)
    return PatientEvaluation(results, flow=PatientFlow(100, len(labels), len(labels) - results.patients))


def test_hospital_metrics_include_patients_of_rare_classes():
    patients = {0: 40, 1: 20, 2: 3, 3: 4}
    labels, logits = sample_logits(patients, 0)
    is_correct = logits.argmax(axis=1) == labels
    north = add_hospital_results(evaluate_reference_set(None), {"north": hospital_result(patients)}, frozenset())[
        "hospitals"
    ]["north"]
    assert north["accuracy"] == pytest.approx(is_correct.mean(), abs=1e-4)
    assert north["balancedAccuracy"] == pytest.approx(
        (is_correct[labels == 0].mean() + is_correct[labels == 1].mean()) / 2, abs=1e-4
    )
    assert (north["images"], north["classes"], north["commonest"]) == (67, 2, round(40 / 67, 4))
    assert north["patients"] == {
        "total": 167,
        "training": 100,
        "heldOut": 67,
        "leftOut": 0,
        "refused": None,
        "counted": 67,
    }


def test_single_reported_class_has_no_balanced_accuracy_and_counts_excluded_patients():
    evaluation = add_hospital_results(
        evaluate_reference_set(None), {"north": hospital_result({0: 60, 1: 3})}, frozenset()
    )
    north = evaluation["hospitals"]["north"]
    assert (north["balancedAccuracy"], north["balancedMargin"], north["classes"], north["commonest"]) == (
        None,
        None,
        1,
        1,
    )
    assert (north["patients"]["counted"], north["patients"]["leftOut"], evaluation["rest"]) == (60, 3, None)


def test_per_hospital_counts_at_thresholds_match_raw_scores():
    patients = {"north": {0: 40, 1: 20, 2: 3, 3: 4}, "south": {0: 15, 1: 45, 2: 20}}
    results = {name: hospital_result(class_sizes, seed) for seed, (name, class_sizes) in enumerate(patients.items())}
    evaluation = add_hospital_results(evaluate_reference_set(None), results, frozenset())
    for seed, (name, class_sizes) in enumerate(patients.items()):
        labels, logits = sample_logits(class_sizes, seed)
        scores = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
        class_metrics = evaluation["hospitals"][name]["byClass"][1]
        is_positive = labels == 1
        assert (class_metrics["patients"], class_metrics["others"]) == (is_positive.sum(), (~is_positive).sum())
        assert class_metrics["recognised"] == (logits.argmax(axis=1)[is_positive] == 1).sum()
        for point, counts in class_metrics["points"].items():
            above = scores[:, 1] >= evaluation["byClass"][1]["points"][point]["threshold"]
            assert counts == {
                "truePositives": (above & is_positive).sum(),
                "falsePositives": (above & ~is_positive).sum(),
            }
    rare = evaluation["hospitals"]["north"]["byClass"][2]
    assert (rare["patients"], rare["others"]) == (None, 60), "some of the other 7 patients may have this class"
    assert evaluation["rest"]["patients"] == 7
    assert evaluation["byClass"][1]["others"] == 47 + 35


def test_reference_set_thresholds_are_kept_until_hospitals_have_enough_patients():
    labels, logits = sample_logits(dict.fromkeys(range(CLASSES), 15), 5)
    reference = evaluate_reference_set(evaluate_logits(labels, logits))
    thresholds = [metrics["points"] for metrics in reference["byClass"]]
    assert all(thresholds)
    first = add_hospital_results(reference, {"north": hospital_result(dict.fromkeys(range(CLASSES), 6))}, frozenset())
    assert [metrics["points"] for metrics in first["byClass"]] == thresholds
    assert {metrics["pointsOf"] for metrics in first["byClass"]} == {"site"}
    results = {"north": hospital_result(dict.fromkeys(range(CLASSES), 6)), "south": hospital_result({0: 30, 1: 30}, 1)}
    second = add_hospital_results(first, results, frozenset(results))
    assert ["pointsOf" in metrics for metrics in second["byClass"]] == [False, False, True, True]
    assert second["byClass"][2]["points"] == thresholds[2]


def test_true_positives_ignore_older_agent_that_counts_images():
    north = hospital_result({0: 40, 1: 20})
    older = PatientEvaluation(replace(north.counts, scores=None))
    without_older, with_older = (
        add_hospital_results(evaluate_reference_set(None), results, frozenset())["byClass"]
        for results in ({"north": north}, {"north": north, "south": older})
    )
    assert [metrics["recognised"] for metrics in with_older] == [metrics["recognised"] for metrics in without_older]


def test_hospital_results_can_be_added_to_old_release_without_per_class_metrics():
    labels, logits = sample_logits({0: 40, 1: 20}, 1)
    old_evaluation = {
        name: value
        for name, value in evaluate_reference_set(evaluate_logits(labels, logits)).items()
        if name != "byClass"
    }
    results = {"north": hospital_result({0: 40, 1: 20})}
    assert add_hospital_results(old_evaluation, results, frozenset(results), is_finished=True)["byClass"][0]["points"]


def test_large_hospital_has_half_the_weight_in_the_auroc_within_hospitals():
    results = [hospital_result({0: size, 1: size}).counts for size in (1000, 50, 50, 50, 50)]
    assert stratify_scores(results)[0].shares == pytest.approx([0.5, 0.125, 0.125, 0.125, 0.125])


def test_mean_over_eight_findings_has_half_the_margin_of_one():
    labels = np.tile(np.arange(100)[:, None] % 2, 8)
    one, eight = (evaluate_logits(labels[:, :count], np.zeros((100, 2 * count))) for count in (1, 8))
    margins = [evaluate_reference_set(results)["site"]["balancedMargin"] for results in (one, eight)]
    assert margins[1] == pytest.approx(margins[0] / 2, abs=1e-4)
