"""The linear head of a case-level (multiple-instance) model."""

import numpy as np
import pytest

from datavector.evaluation.patient_counts import softmax
from datavector.head.linear import LinearHead, fit_bias_offsets
from datavector.labels import Classes, multilabel_classes

SINGLE_LABEL = Classes("abc", max_images=8)
MULTILABEL = multilabel_classes("ab", max_images=8)
FEATURES, CASE_SIZE = 12, 8


def random_cases(classes: Classes, cases: int, seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Return image features and case labels. In each case of eight images, two show each class that is present."""
    rng = np.random.default_rng(seed)
    num_outputs = len(classes.output_names)
    labels = rng.integers(0, 2, (cases, num_outputs)) if classes.is_multilabel else np.arange(cases) % num_outputs
    features = rng.normal(size=(cases, CASE_SIZE, FEATURES)).astype(np.float32)
    for case, label in zip(features, labels, strict=True):
        for class_index in np.flatnonzero(label) if classes.is_multilabel else [label]:
            case[2 * class_index : 2 * class_index + 2, class_index] += 6
    return features.reshape(-1, FEATURES), labels


@pytest.mark.parametrize("classes", [SINGLE_LABEL, MULTILABEL], ids=["single-label", "multi-label"])
def test_fitted_head_classifies_cases_by_their_decisive_images(classes: Classes) -> None:
    zeros = np.zeros((len(classes), FEATURES), np.float32)
    head = LinearHead(zeros, zeros[:, 0], classes).fit(*random_cases(classes, 90), (CASE_SIZE,) * 90)
    test_features, test_labels = random_cases(classes, 300, seed=1)
    case_logits = head.sample_logits(test_features, (CASE_SIZE,) * 300)
    predictions = case_logits[:, 1::2] > case_logits[:, ::2] if classes.is_multilabel else case_logits.argmax(axis=1)
    assert (predictions == test_labels).mean() > 0.95


def test_head_detects_a_lesion_in_one_of_a_cases_healthy_slices() -> None:
    random = np.random.default_rng(0)
    lesion = 3 * random.standard_normal(200)

    def cases(count: int) -> tuple[np.ndarray, np.ndarray, tuple[int, ...]]:
        features = random.standard_normal((4 * count, 200))
        features[4::8] += lesion
        return features.astype(np.float32), np.arange(count) % 2, (4,) * count

    zeros = np.zeros((2, 200), dtype=np.float32)
    head = LinearHead(zeros, zeros[:, 0], Classes(["healthy", "lesion"], max_images=4)).fit(*cases(24))
    features, labels, sizes = cases(100)
    assert (head.sample_logits(features, sizes).argmax(axis=1) == labels).all()


def test_bias_offsets_match_predicted_class_frequency_to_prevalence() -> None:
    rng = np.random.default_rng(0)
    labels = np.arange(60) % 2
    logits = rng.normal(size=(60, 2)).astype(np.float32)
    logits[:, 1] += 2 * labels - 3
    adjusted = logits + fit_bias_offsets(logits, labels, 2)
    assert abs(softmax(adjusted, 2)[:, 1].sum() - 30) < 0.1
    assert (adjusted.argmax(axis=1) == labels).mean() > (logits.argmax(axis=1) == labels).mean()
