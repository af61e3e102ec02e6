"""What a personalised model chooses from the outputs on a test split, and how that is cross-validated."""

from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from datavector.data import ImageRecord
from datavector.evaluation.patient_counts import softmax
from datavector.labels import Classes, multilabel_classes
from datavector.personalisation.choice import (
    Choice,
    HeldOut,
    ScoreSource,
    find_trained_classes,
    find_unchecked_classes,
    mean_logits,
)
from datavector.personalisation.cross_validation import CrossValidation, find_transitions, split_into_folds
from datavector.personalisation.detector import choose_images
from datavector.personalisation.thresholds import Origin

RELEASE = {"sensitivity95": 0.1, "specificity90": 0.3, "specificity98": 0.7}


def held_out(patients=300, seed=0):
    """Patients of a, b and c. The hospital lacks d, and the release overrates a here."""
    labels = np.arange(patients) % 3
    release, local = 1.5 * np.eye(4)[labels] + np.random.default_rng(seed).normal(size=(2, patients, 4))
    return HeldOut(
        Classes("abcd"),
        labels,
        [*map(str, range(patients))],
        release + np.array([1, 0, 0, 0]),
        local + np.array([5, 5, 5, -20]),
        np.array([True, True, True, False]),
        dict.fromkeys("abcd", RELEASE),
    )


def test_without_a_detector_an_untrained_class_keeps_its_probability_and_thresholds():
    test = held_out()
    kept = softmax(test.release_logits, 4)[:, 3:]
    shared = softmax((test.release_logits + test.own_logits)[:, :3] / 2, 3) * (1 - kept)
    np.testing.assert_allclose(softmax(mean_logits(test), 4), np.hstack([shared, kept]))
    assert Choice.fit(test).threshold_values["d"] == RELEASE


def with_detector(test, **changes):
    return replace(test, **{"release_abstains": np.zeros(len(test.labels), dtype=bool), **changes})


@pytest.mark.parametrize("thresholds", [{"d": RELEASE}, {"d": {"specificity90": 0.3}}, None])
def test_odds_of_an_untrained_class_are_multiplied_by_the_factor(thresholds):
    test = with_detector(held_out(), release_thresholds=thresholds)
    before, after = (softmax(logits, 4)[:, 3] for logits in (test.release_logits, Choice.fit(test).logits(test)))
    np.testing.assert_allclose(after / (1 - after), 0.3 * before / (1 - before), rtol=1e-5)


@pytest.mark.parametrize("untrained", ["d", "cd"])
def test_untrained_class_loses_no_positive_decision_and_gains_no_negative_one(untrained):
    is_trained = np.array([label not in untrained for label in "abcd"])
    choice = Choice.fit(with_detector(held_out(), is_trained=is_trained))
    assert choice.odds_factors == dict.fromkeys(untrained, 0.3)
    transitions = find_transitions(with_detector(held_out(3000, 1), is_trained=is_trained), choice)
    rank = ["negative", "indeterminate", "positive"].index
    changes = {rank(step.after) - rank(step.before) for label, step in transitions if label in untrained}
    assert (min(changes), max(changes) > 0) == (0, len(untrained) > 1)


@pytest.mark.parametrize(
    "changes",
    [
        {"release_abstains": None},
        {"release_thresholds": {"d": {"sensitivity95": 0.1}}},
        {"release_thresholds": {}},
        {"suppressed": ["d"]},
        {"own_logits": np.random.default_rng(5).normal(0, 4, (300, 4))},
        {"classes": Classes("abcd", max_images=5)},
    ],
)
def test_factor_needs_the_mean_and_a_class_that_can_be_positive(changes):
    assert Choice.fit(with_detector(held_out(), **changes)).odds_factors == {}


def test_trained_classes_need_a_competitor_and_a_place_in_the_release():
    test = replace(held_out(), is_trained=find_trained_classes(Classes("abcd"), [9, 9, 9, 4]), suppressed=["c"])
    assert test.is_averaged.tolist() == [True, True, False, False]
    assert find_trained_classes(multilabel_classes("xy"), [9, 9, 9, 0]).tolist() == [True, True, False, False]


def test_local_threshold_has_a_tenth_of_false_positives_on_new_patients():
    steps = [step for label, step in find_transitions(held_out(3000, 1), Choice.fit(held_out())) if label == "a"]
    before, after = np.mean([[s.before == "positive", s.after == "positive"] for s in steps if not s.has_class], axis=0)
    assert (before > 0.3, 0.05 < after < 0.13) == (True, True)


def test_with_few_patients_each_decision_is_as_frequent_as_the_releases():
    test = held_out(24)
    choice = Choice.fit(test)
    assert {threshold.origin for threshold in choice.thresholds["a"].values()} == {Origin.FEW_PATIENTS}
    steps = [*find_transitions(test, choice)]
    assert Counter((label, step.before) for label, step in steps) == Counter((label, s.after) for label, s in steps)


@pytest.mark.parametrize("seed", range(10))
def test_no_more_patients_are_ruled_out_and_thresholds_ascend(seed):
    test = held_out(12 + 20 * seed, seed)
    choice = Choice.fit(test)
    steps = [*find_transitions(test, choice)]
    before = Counter(label for label, step in steps if step.before == "negative")
    assert Counter(label for label, step in steps if step.after == "negative") <= before
    assert all([*values.values()] == sorted(values.values()) for values in choice.threshold_values.values())


def test_class_without_thresholds_in_the_release_gets_none():
    assert Choice.fit(replace(held_out(), release_thresholds={"b": RELEASE})).thresholds.keys() == {"b"}


@pytest.mark.parametrize(
    ("changes", "source"),
    [
        ({"own_logits": np.random.default_rng(5).normal(0, 4, (300, 4))}, ScoreSource.MEAN_IS_WORSE),
        ({"own_logits": None, "is_trained": np.zeros(4, dtype=bool)}, ScoreSource.NO_NETWORK),
        ({"classes": Classes("abcd", max_images=5)}, ScoreSource.CASE_LEVEL),
    ],
)
def test_releases_scores_stay_with_local_thresholds(changes, source):
    test = replace(held_out(), **changes)
    choice = Choice.fit(test)
    assert (choice.scores, choice.thresholds["a"]["specificity90"].origin) == (source, Origin.LOCAL)
    assert choice.logits(test) is test.release_logits


@pytest.mark.parametrize(("refused", "is_used"), [(6, True), (60, False), (300, False)])
def test_detector_that_refuses_many_test_images_is_not_used(refused, is_used):
    assert Choice.fit(replace(held_out(), local_abstains=np.arange(300) < refused)).has_local_detector == is_used


@pytest.mark.parametrize("is_multilabel", [False, True])
@pytest.mark.parametrize(
    ("patients", "refused", "by_release", "is_used"),
    [(12, 11, 0, False), (2, 2, 0, False), (3, 1, 0, True), (20, 2, 0, True), (12, 11, 10, True)],
)
def test_detector_may_not_refuse_a_rare_class(patients, refused, by_release, is_used, is_multilabel):
    numbers = np.arange(600) // 2  # each patient has two images
    test = replace(
        held_out(600),
        labels=np.where(numbers < patients, 3, numbers % 3),
        patients=[*map(str, numbers)],
        release_abstains=numbers < by_release,
        local_abstains=numbers < refused,
    )
    if is_multilabel:
        test = replace(test, classes=multilabel_classes("xy"), labels=np.stack([numbers % 2, numbers < patients], 1))
    assert Choice.fit(test).has_local_detector == is_used
    assert CrossValidation.run(test).abstained.sum() == 2 * (refused if is_used else by_release)


def test_class_with_one_test_patient_or_none_is_unchecked():
    assert find_unchecked_classes(replace(held_out(), labels=np.repeat([0, 1, 2], [297, 2, 1]))) == ["c", "d"]


def test_swapped_labels_or_a_tiny_test_split_rule_personalisation_out():
    test = held_out()
    swapped = replace(test, labels=np.array([1, 0, 2])[test.labels])
    assert [bool(split.why_unusable()) for split in (test, swapped, held_out(9))] == [False, True, True]


def test_cross_validation_keeps_patients_whole_and_does_not_flatter_thresholds():
    paired = replace(held_out(), patients=[str(number // 2) for number in range(300)])
    assert all((fold[::2] == fold[1::2]).all() for fold in split_into_folds(paired))
    in_sample = out_of_fold = 0
    for seed in range(10):
        test = held_out(42, seed)
        steps = find_transitions(test, Choice.fit(test))
        in_sample += sum(step.after == "positive" and not step.has_class for _, step in steps)
        out_of_fold += sum(change.after.without_class.positive for change in CrossValidation.run(test).changes)
    assert out_of_fold > in_sample


@pytest.mark.parametrize("seed", range(6))
def test_report_has_the_scores_of_the_served_model_even_if_folds_would_choose_others(seed):
    random = np.random.default_rng(seed)
    labels = np.arange(150) % 3
    release = (2 * np.eye(3)[labels] + random.normal(size=(150, 3))).astype(np.float32)
    weak = (np.eye(3)[labels] + 1.2 * random.normal(size=(150, 3))).astype(np.float32)
    test = HeldOut(Classes("abc"), labels, [*map(str, range(150))], release, weak, np.ones(3, bool))
    assert np.array_equal(CrossValidation.run(test).logits, Choice.fit(test).logits(test))


def test_refused_patients_are_counted_as_such():
    change = CrossValidation.run(replace(held_out(), release_abstains=np.arange(300) < 30)).changes[0]
    assert [(side.refused, side.total) for side in change.after[1:]] == [(10, 100), (20, 200)]
    assert f"to {change.after.with_class.negative + 10};" in str(change), "they are misses"


def test_detector_is_fitted_on_all_images_of_a_rare_class():
    records = [ImageRecord(Path(str(number)), ("common" if number >= 20 else "rare",)) for number in range(2000)]
    chosen = choose_images(records)
    assert (len(chosen), chosen[:20], choose_images(records[:49])) == (400, [*range(20)], [])
