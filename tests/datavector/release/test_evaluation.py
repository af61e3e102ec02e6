"""The figures in a release are those of the raw answers, and leave nobody out without a word."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from datavector.evaluation.patient_counts import PatientEvaluation, PatientFlow, evaluate_logits
from datavector.release.evaluation import add_hospital_results, evaluate_reference_set

CLASSES = 4


def answers(patients: dict[int, int], seed: int, right: float = 2.0) -> tuple[np.ndarray, np.ndarray]:
    """Labels and logits of so many patients of each class."""
    random = np.random.default_rng(seed)
    labels = np.repeat(list(patients), list(patients.values()))
    return labels, random.normal(right * np.eye(CLASSES)[labels], 1)


def tried(patients: dict[int, int], seed: int = 0) -> PatientEvaluation:
    labels, logits = answers(patients, seed)
    counts = evaluate_logits(labels, logits, min_patients=5)
    return PatientEvaluation(counts, flow=PatientFlow(100, len(labels), len(labels) - counts.patients))


def test_the_figures_of_a_place_are_those_of_all_its_patients():
    patients = {0: 40, 1: 20, 2: 3, 3: 4}
    labels, logits = answers(patients, 0)
    right = logits.argmax(axis=1) == labels
    north = add_hospital_results(evaluate_reference_set(None), {"north": tried(patients)}, frozenset())["hospitals"][
        "north"
    ]
    assert north["accuracy"] == pytest.approx(right.mean(), abs=1e-4)
    assert north["balancedAccuracy"] == pytest.approx(
        (right[labels == 0].mean() + right[labels == 1].mean()) / 2, abs=1e-4
    )
    assert (north["images"], north["classes"], north["commonest"]) == (67, 2, round(40 / 67, 4))
    assert north["patients"] == {"had": 167, "taught": 100, "heldOut": 67, "leftOut": 0, "refused": None, "counted": 67}


def test_one_class_has_no_balanced_accuracy_and_few_patients_of_others_are_left_out():
    found = add_hospital_results(evaluate_reference_set(None), {"north": tried({0: 60, 1: 3})}, frozenset())
    north = found["hospitals"]["north"]
    assert (north["balancedAccuracy"], north["balancedMargin"], north["classes"], north["commonest"]) == (
        None,
        None,
        1,
        1,
    )
    assert (north["patients"]["counted"], north["patients"]["leftOut"], found["rest"]) == (60, 3, None)


def test_each_hospitals_figures_at_the_thresholds_are_those_of_its_patients():
    patients = {"north": {0: 40, 1: 20, 2: 3, 3: 4}, "south": {0: 15, 1: 45, 2: 20}}
    trials = {name: tried(each, seed) for seed, (name, each) in enumerate(patients.items())}
    found = add_hospital_results(evaluate_reference_set(None), trials, frozenset())
    for seed, (name, each) in enumerate(patients.items()):
        labels, logits = answers(each, seed)
        scores = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
        there = found["hospitals"][name]["byClass"][1]
        having = labels == 1
        assert (there["patients"], there["others"]) == (having.sum(), (~having).sum())
        assert there["recognised"] == (logits.argmax(axis=1)[having] == 1).sum()
        for point, figures in there["points"].items():
            above = scores[:, 1] >= found["byClass"][1]["points"][point]["threshold"]
            assert figures == {"found": (above & having).sum(), "alarms": (above & ~having).sum()}
    rare = found["hospitals"]["north"]["byClass"][2]
    assert (rare["patients"], rare["others"]) == (None, 60), "some of the other 7 patients may have this class"
    assert found["rest"]["patients"] == 7
    assert found["byClass"][1]["others"] == 47 + 35


def test_a_small_trial_does_not_end_the_alarms_that_clients_have():
    labels, logits = answers(dict.fromkeys(range(CLASSES), 15), 5)
    site = evaluate_reference_set(evaluate_logits(labels, logits))
    thresholds = [each["points"] for each in site["byClass"]]
    assert all(thresholds)
    first = add_hospital_results(site, {"north": tried(dict.fromkeys(range(CLASSES), 6))}, frozenset())
    assert [each["points"] for each in first["byClass"]] == thresholds
    assert {each["pointsOf"] for each in first["byClass"]} == {"site"}
    more = {"north": tried(dict.fromkeys(range(CLASSES), 6)), "south": tried({0: 30, 1: 30}, 1)}
    second = add_hospital_results(first, more, frozenset())
    assert ["pointsOf" in each for each in second["byClass"]] == [False, False, True, True]
    assert second["byClass"][2]["points"] == thresholds[2]


def test_a_class_has_no_more_recognised_patients_than_patients_beside_an_older_agent_which_counts_images():
    north = tried({0: 40, 1: 20})
    older = PatientEvaluation(replace(north.counts, scores=None))
    alone, both = (
        add_hospital_results(evaluate_reference_set(None), trials, frozenset())["byClass"]
        for trials in ({"north": north}, {"north": north, "south": older})
    )
    assert [each["recognised"] for each in both] == [each["recognised"] for each in alone]


def test_a_hospital_can_try_one_of_the_first_releases_which_have_no_figures_by_class():
    labels, logits = answers({0: 40, 1: 20}, 1)
    first = {
        name: value
        for name, value in evaluate_reference_set(evaluate_logits(labels, logits)).items()
        if name != "byClass"
    }
    assert add_hospital_results(first, {"north": tried({0: 40, 1: 20})}, frozenset())["byClass"][0]["points"]
