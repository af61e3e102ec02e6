"""Multi-label encoding and evaluation: each finding is evaluated as a separate binary classifier."""

import numpy as np
import pytest

from datavector.evaluation.patient_counts import evaluate_logits, evaluate_subgroups
from datavector.labels import (
    UNKNOWN,
    Classes,
    count_labels,
    encode_labels,
    keep_classes,
    known_labels,
    multilabel_classes,
)

CLASSES = multilabel_classes(["effusion", "nodule"])


def test_unmentioned_finding_is_encoded_as_unknown() -> None:
    labels = encode_labels([("effusion", "no nodule"), ("no effusion",), ("nodule",)], CLASSES)
    assert CLASSES == ("no effusion", "effusion", "no nodule", "nodule")
    assert labels.tolist() == [[1, 0], [0, UNKNOWN], [UNKNOWN, 1]]
    assert [array.tolist() for array in known_labels(labels)] == [[0, 0, 1, 2], [1, 2, 0, 3]]
    assert encode_labels([("b",), ("a",)], Classes("ab")).tolist() == [1, 0]


@pytest.fixture
def multilabel_data() -> tuple[np.ndarray, np.ndarray, list[str], list[dict[str, str]]]:
    """Labels, logits, patient IDs and attributes of 60 images of 30 patients. Every third nodule label is unknown."""
    rng = np.random.default_rng(3)
    labels = np.repeat(rng.integers(0, 2, (30, 2)), 2, axis=0)
    labels[::3, 1] = UNKNOWN
    sexes = [{"sex": "female" if number % 4 < 2 else "male"} for number in range(60)]
    return labels, rng.normal(size=(60, 4)), [str(number // 2) for number in range(60)], sexes


def test_multilabel_evaluation_equals_binary_evaluation_per_finding(multilabel_data) -> None:
    labels, logits, patients, attributes = multilabel_data
    multilabel_results = evaluate_logits(labels, logits, patients)
    groups = evaluate_subgroups(labels, logits, patients, attributes, 1)
    for finding in range(2):
        is_known = labels[:, finding] != UNKNOWN
        pair = slice(2 * finding, 2 * finding + 2)
        known_patients = [patient for patient, keep in zip(patients, is_known, strict=True) if keep]
        binary_inputs = labels[is_known, finding], logits[is_known, pair], known_patients
        binary_results = evaluate_logits(*binary_inputs)
        assert multilabel_results.confusion[pair, pair].tolist() == binary_results.confusion.tolist()
        assert multilabel_results.scores[pair].tolist() == binary_results.scores.tolist()
        known_attributes = [attribute for attribute, keep in zip(attributes, is_known, strict=True) if keep]
        for group, scores in evaluate_subgroups(*binary_inputs, known_attributes, 1).items():
            assert groups[group][pair].tolist() == scores.tolist()
    assert (
        multilabel_results.confusion.sum()
        == multilabel_results.confusion[:2, :2].sum() + multilabel_results.confusion[2:, 2:].sum()
    )
    assert multilabel_results.patients == 30


def test_finding_below_min_patients_is_suppressed_in_evaluation_results(multilabel_data) -> None:
    labels, logits, patients, _ = multilabel_data
    labels[:, 0] = 0
    labels[:4, 0] = 1
    results = evaluate_logits(labels, logits, patients, min_patients=3)
    assert not results.confusion[:2].any()
    assert not results.scores[:2].any()
    assert results.confusion[2:].any()


def test_keep_classes_marks_labels_of_dropped_classes_unknown() -> None:
    single_label = np.array([0, 2, 1, UNKNOWN, 2])
    multilabel = np.array([[1, 0], [0, UNKNOWN], [UNKNOWN, 1]])
    assert count_labels(single_label, 3).tolist() == [1, 1, 2]
    assert keep_classes(single_label, np.array([True, False, True])).tolist() == [0, 2, UNKNOWN, UNKNOWN, 2]
    assert count_labels(multilabel, 4).tolist() == [1, 1, 1, 1]
    filtered = keep_classes(multilabel, np.array([False, True, True, True]))
    assert filtered.tolist() == [[1, 0], [UNKNOWN, UNKNOWN], [UNKNOWN, 1]]
