"""Screening for vectors that lower a merged model's accuracy, by adding one vector at a time."""

import numpy as np
import pytest

from aggregator.pipeline.harmful_vectors import find_harmful_vectors
from datavector.evaluation.patient_counts import EvaluationResults, evaluate_logits

CLASSES = ("healthy", "pneumonia", "effusion")
LABELS = np.arange(150) % 3
CONFUSIONS = {"west": (0, 1), "east": (2, 0)}  # the (true, predicted) classes that a hospital's vector confuses


def evaluate_merge(*hospitals: str) -> EvaluationResults:
    """Return the evaluation results of a model that contains these hospitals' vectors."""
    predictions = LABELS.copy()
    for true_class, predicted_class in (CONFUSIONS[name] for name in hospitals if name in CONFUSIONS):
        predictions[true_class == LABELS] = predicted_class
    return evaluate_logits(LABELS, np.eye(3)[predictions])


@pytest.mark.parametrize(
    ("members", "newcomers", "expected_harmful"),
    [
        ("north south west", "north south west", {"west"}),
        ("north south west east", "south west east", {"west", "east"}),
        ("west", "west", {"west"}),
        ("north south", "north south", set()),
        ("north west", "north", set()),  # harm in the served model is not attributed to a newcomer
        ("north west", "", set()),
    ],
)
def test_only_new_vectors_that_lower_accuracy_are_flagged(members, newcomers, expected_harmful):
    trial_merges = []

    def evaluate_without(names: frozenset[str]) -> EvaluationResults:
        trial_merges.append(names)
        return evaluate_merge(*(name for name in members.split() if name not in names))

    harmful = find_harmful_vectors(evaluate_merge(*members.split()), set(newcomers.split()), evaluate_without, CLASSES)
    assert harmful.keys() == expected_harmful
    assert len(trial_merges) <= 1 + len(newcomers.split())


def test_harm_reason_names_confused_classes_and_accuracy_drop():
    harmful = find_harmful_vectors(
        evaluate_merge("west"), {"west"}, lambda excluded: evaluate_merge(*{"west"} - excluded), CLASSES
    )
    assert harmful == {
        "west": "with this vector, reference images of healthy are classified as pneumonia, and balanced accuracy "
        "on the reference set "
        "is 67% instead of 100%"
    }


def test_insignificant_accuracy_drop_flags_no_vector():
    worse = LABELS.copy()
    worse[:6] = 0
    assert (
        find_harmful_vectors(evaluate_logits(LABELS, np.eye(3)[worse]), {"north"}, lambda _: evaluate_merge(), CLASSES)
        == {}
    )


def test_no_vector_is_flagged_without_reference_set():
    assert find_harmful_vectors(None, {"north"}, pytest.fail, CLASSES) == {}


def test_accurate_model_needs_no_trial_merges():
    assert find_harmful_vectors(evaluate_merge(), {"north"}, pytest.fail, CLASSES) == {}
