"""The test for swapped labels, on the scores of a model for the reference set."""

from dataclasses import replace

import numpy as np
import pytest

from aggregator.pipeline.swapped_labels import FALSE_ALARM_RATE, MAX_PATIENTS, SwapTest
from datavector.artifacts.reference_images import ReferenceImages
from datavector.labels import UNKNOWN, Classes, multilabel_classes

CLASSES = Classes("abcd")
ALL_ANNOUNCED = (20, 20, 20, 20)


def reference_set(labels: np.ndarray) -> ReferenceImages:
    return ReferenceImages(np.zeros((len(labels), 1, 1, 3), np.uint8), labels, np.zeros(len(labels), np.bool_))


def judge(reference: ReferenceImages, logits: np.ndarray, counts=ALL_ANNOUNCED, classes: Classes = CLASSES) -> str:
    test = SwapTest.plan(reference, classes, counts)
    return test.judge(logits) if test else ""


def honest_logits(labels: np.ndarray) -> np.ndarray:
    return 3 * np.eye(4)[labels] + np.random.default_rng(0).normal(size=(len(labels), 4))


def test_swapped_pair_is_named() -> None:
    labels = np.arange(60) % 4
    logits = honest_logits(labels)
    assert judge(reference_set(labels), logits) == ""
    assert "labels 'b' and 'd' seem swapped" in judge(reference_set(labels), logits[:, [0, 3, 2, 1]])


@pytest.mark.parametrize("counts", [(20, 20, 20, 0), (20, 20, 20, 4), ()], ids=["absent", "too rare", "no counts"])
def test_class_that_the_hospital_has_not_trained_is_not_judged(counts: tuple[int, ...]) -> None:
    labels = np.arange(60) % 4
    logits = honest_logits(labels)
    logits[:, 3] *= -5
    assert judge(reference_set(labels), logits)
    assert judge(reference_set(labels), logits, counts) == ""


@pytest.mark.parametrize(("patients_per_class", "is_judged"), [(4, False), (5, True)])
def test_pair_needs_five_patients_on_each_side_however_many_images(patients_per_class: int, is_judged: bool) -> None:
    labels = np.arange(80) % 2
    reference = replace(reference_set(labels), patients=np.arange(80) % (2 * patients_per_class))
    assert bool(judge(reference, -np.eye(2)[labels], (20, 20), Classes("ab"))) == is_judged


def test_inverted_finding_is_named_and_other_findings_are_no_rivals() -> None:
    labels = np.column_stack([np.arange(40) % 2, np.where(np.arange(40) < 30, np.arange(40) // 15, UNKNOWN)])
    logits = np.column_stack([np.zeros(40), 9 * labels[:, 0], np.zeros(40), labels[:, 1]])
    classes = multilabel_classes("ab")
    assert judge(reference_set(labels), logits, classes=classes) == ""
    assert "'no b' and 'b' seem swapped" in judge(reference_set(labels), logits[:, [0, 1, 3, 2]], classes=classes)


def test_vector_at_chance_is_rarely_flagged_however_many_pairs() -> None:
    test = SwapTest.plan(reference_set(np.arange(200) % 10), Classes("abcdefghij"), (20,) * 10)
    random = np.random.default_rng(0)
    flagged = [bool(test.judge(random.normal(size=(200, 10)))) for _ in range(400)]
    assert np.mean(flagged) <= FALSE_ALARM_RATE


def test_large_reference_set_is_subsampled() -> None:
    test = SwapTest.plan(reference_set(np.arange(1000) % 4), CLASSES, ALL_ANNOUNCED)
    assert [len(samples) for samples in test.samples.values()] == [MAX_PATIENTS] * 4
