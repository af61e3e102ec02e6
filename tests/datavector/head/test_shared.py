"""The head that `base create` gives a base model."""

import numpy as np
import pytest

from datavector.head.shared import LOGIT_STD, fit_shared_head, random_head
from datavector.labels import UNKNOWN, Classes, multilabel_classes

FEATURES = 24


def labelled_features(labels: np.ndarray) -> np.ndarray:
    """Return features far from the origin, in which dimension k shows class or finding k."""
    features = np.random.default_rng(0).normal(5, 1, (len(labels), FEATURES))
    shown = np.eye(FEATURES)[labels] if labels.ndim == 1 else (labels == 1) @ np.eye(labels.shape[1], FEATURES)
    return (features + 5 * shown).astype(np.float32)


@pytest.mark.parametrize("case_size", [1, 3])
def test_shared_head_classifies_the_reference_set_with_small_centred_logits(case_size: int) -> None:
    labels = np.arange(90) % 3
    features = labelled_features(np.repeat(labels, case_size))
    sizes = (case_size,) * 90 if case_size > 1 else ()
    head = fit_shared_head(Classes("abc", max_images=case_size), features, labels, sizes, seed=0)
    logits = head.logits(features)
    assert (head.sample_logits(features, sizes).argmax(axis=1) == labels).mean() > 0.95
    assert logits.std() == pytest.approx(LOGIT_STD, rel=1e-4)
    np.testing.assert_allclose(logits.mean(axis=0), 0, atol=1e-4)
    np.testing.assert_allclose(logits.sum(axis=1), 0, atol=1e-4)


@pytest.mark.parametrize("known_classes", [1, 2])
def test_class_without_reference_images_gets_a_random_centred_row(known_classes: int) -> None:
    labels = np.arange(90) % known_classes
    features = labelled_features(labels)
    first, second = (fit_shared_head(Classes("abc"), features, labels, (), seed) for seed in (0, 1))
    logits = first.logits(features)
    assert logits[:, 2].mean() == pytest.approx(0, abs=1e-4)
    assert logits[:, 2].std() == pytest.approx(LOGIT_STD, rel=0.5)
    assert not np.allclose(first.weight[2], second.weight[2])
    assert np.allclose(first.weight[:2], second.weight[:2]) == (known_classes == 2)


def test_finding_without_reference_labels_gets_two_opposite_rows() -> None:
    labels = np.column_stack([np.arange(90) % 2, np.full(90, UNKNOWN)])
    features = labelled_features(labels)
    logits = fit_shared_head(multilabel_classes("ab"), features, labels, (), seed=0).logits(features)
    assert ((logits[:, 1] > 0) == labels[:, 0]).mean() > 0.95
    np.testing.assert_allclose(logits[:, ::2], -logits[:, 1::2], atol=1e-4)
    np.testing.assert_allclose(logits.std(axis=0), LOGIT_STD, rtol=1e-4)


def test_random_head_has_equidistant_rows_and_no_biases() -> None:
    head = random_head(Classes("abcd"), FEATURES, seed=0)
    np.testing.assert_allclose(head.weight @ head.weight.T, (np.eye(4) - 1 / 4) / 4, atol=1e-6)
    assert not head.bias.any()
    assert random_head(Classes(map(str, range(40))), FEATURES, seed=0).weight.any(axis=1).all()
