"""Who spoils a model is found out by adding one vector at a time."""

from __future__ import annotations

import numpy as np
import pytest

from aggregator.pipeline.reference_set import ReferenceSet, ReferenceSplit
from aggregator.pipeline.screening import find_harmful_vectors
from datavector.artifacts.training_recipe import LAST_BLOCKS_RECIPE, full_fine_tuning_recipe
from datavector.evaluation.patient_counts import EvaluationResults, evaluate_logits
from datavector.head.linear import LinearHead
from datavector.labels import Classes

CLASSES = ("healthy", "pneumonia", "effusion")
LABELS = np.arange(150) % 3
SPOILS = {"west": (0, 1), "east": (2, 0)}  # whose vector makes the model take which class for which


def answers(*hospitals: str) -> EvaluationResults:
    """Of a model with these hospitals' vectors."""
    taken = LABELS.copy()
    for truth, other in (SPOILS[name] for name in hospitals if name in SPOILS):
        taken[truth == LABELS] = other
    return evaluate_logits(LABELS, np.eye(3)[taken])


@pytest.mark.parametrize(
    ("there", "new", "blamed"),
    [
        ("north south west", "north south west", {"west"}),
        ("north south west east", "south west east", {"west", "east"}),
        ("west", "west", {"west"}),
        ("north south", "north south", set()),
        ("north west", "north", set()),  # what clients have already is nobody's fault who comes now
        ("north west", "", set()),
    ],
)
def test_a_model_is_better_without_those_who_are_blamed(there, new, blamed):
    merged = []

    def without(names: frozenset[str]) -> EvaluationResults:
        merged.append(names)
        return answers(*(name for name in there.split() if name not in names))

    found = find_harmful_vectors(answers(*there.split()), set(new.split()), without, CLASSES)
    assert found.keys() == blamed
    assert len(merged) <= 1 + len(new.split())


def test_the_reason_names_the_mistake_and_says_how_much_it_costs():
    found = find_harmful_vectors(answers("west"), {"west"}, lambda left_out: answers(*{"west"} - left_out), CLASSES)
    assert found == {
        "west": "with this vector, reference images of healthy are classified as pneumonia, and balanced accuracy "
        "on the reference set "
        "is 67% instead of 100%"
    }


def test_what_chance_explains_blames_nobody():
    worse = LABELS.copy()
    worse[:6] = 0
    assert (
        find_harmful_vectors(evaluate_logits(LABELS, np.eye(3)[worse]), {"north"}, lambda _: answers(), CLASSES) == {}
    )


def test_without_images_of_the_site_nobody_is_blamed():
    assert find_harmful_vectors(None, {"north"}, pytest.fail, CLASSES) == {}


def test_a_model_that_is_nearly_always_right_needs_no_merge_to_compare():
    assert find_harmful_vectors(answers(), {"north"}, pytest.fail, CLASSES) == {}


@pytest.mark.parametrize(
    ("recipe", "blamed"), [(full_fine_tuning_recipe(any_orientation=False), set()), (LAST_BLOCKS_RECIPE, {"north"})]
)
def test_with_full_fine_tuning_a_base_model_that_memorised_the_reference_set_does_not_count_as_better(recipe, blamed):
    random = np.random.default_rng(0)
    classes = Classes(CLASSES)
    is_held_out = np.arange(len(LABELS)) >= 120

    def evaluate(features, penalty):
        full = ReferenceSplit(features.astype(np.float32), LABELS, np.empty(0, dtype=np.int64), classes)
        reference = ReferenceSet(full, full.subset(~is_held_out), full.subset(is_held_out))
        zeros = LinearHead(np.zeros((3, features.shape[1]), np.float32), np.zeros(3, np.float32), classes)
        head = zeros.refit(reference.train.feature_statistics(zeros), penalty=penalty)
        return reference.for_screening(recipe).evaluate(head)

    base = evaluate(random.normal(size=(150, 768)), penalty=1)  # pure noise, in more dimensions than images
    merged = evaluate(np.eye(3)[LABELS] + random.normal(size=(150, 3)), penalty=20)  # about 60% right on any image
    harmful = find_harmful_vectors(merged, {"north"}, lambda left_out: base if left_out else merged, CLASSES)
    assert harmful.keys() == blamed
