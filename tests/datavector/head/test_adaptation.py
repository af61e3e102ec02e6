"""The adaptation of a trained head to a few labelled samples."""

import numpy as np
import pytest

from datavector.errors import ArtifactError
from datavector.head.adaptation import adapt_head
from datavector.head.linear import LinearHead
from datavector.labels import UNKNOWN, Classes, multilabel_classes

FEATURES = 24
DIRECTIONS = np.eye(3, FEATURES, dtype=np.float32)


def draw(labels: np.ndarray, seed: int, images: int = 1) -> np.ndarray:
    """Return the features of `images` images for each label. Class k lies three deviations along axis k."""
    noise = np.random.default_rng(seed).normal(size=(len(labels) * images, FEATURES))
    return (noise + 3 * DIRECTIONS[np.repeat(labels, images)]).astype(np.float32)


def recalls(head: LinearHead, images: int = 1) -> list[float]:
    labels = np.arange(900) % 3
    predicted = head.sample_logits(draw(labels, 99, images), [images] * 900).argmax(axis=1)
    return [(predicted[labels == label] == label).mean() for label in range(3)]


def test_biased_head_ends_up_favouring_no_class_despite_unequal_counts() -> None:
    biased = LinearHead(DIRECTIONS, np.float32([3, 0, -3]), Classes("abc"))
    labels = np.repeat([0, 1, 2], [200, 40, 20])
    assert min(recalls(biased)) < 0.2
    assert min(recalls(adapt_head(biased, draw(labels, 0), labels, ()))) > 0.85


@pytest.mark.parametrize("images", [1, 4], ids=["images", "cases"])
def test_class_without_samples_is_still_predicted(images: int) -> None:
    head = LinearHead(0.4 * DIRECTIONS, np.zeros(3, np.float32), Classes("abc", max_images=images))
    labels = np.arange(80) % 2
    adapted = adapt_head(head, draw(labels, 0, images), labels, [images] * 80 if images > 1 else ())
    assert min(recalls(adapted, images)) > 0.75


def test_one_misleading_positive_does_not_undo_a_finding_and_an_unlabelled_finding_stays() -> None:
    weight = np.stack([0 * DIRECTIONS[0], DIRECTIONS[0], 0 * DIRECTIONS[1], DIRECTIONS[1]])
    head = LinearHead(weight, np.zeros(4, np.float32), multilabel_classes("ab"))
    features = np.random.default_rng(0).normal(size=(60, FEATURES)).astype(np.float32)
    labels = np.column_stack([features[:, 0] == features[:, 0].min(), np.full(60, UNKNOWN)])
    adapted = adapt_head(head, features, labels, ())
    log_odds = adapted.weight[1] - adapted.weight[0]
    assert log_odds[0] / np.linalg.norm(log_odds) > 0.8
    np.testing.assert_array_equal(adapted.weight[2:], head.weight[2:])


def test_result_does_not_depend_on_the_units_of_the_features() -> None:
    head = LinearHead(DIRECTIONS, np.zeros(3, np.float32), Classes("abc"))
    scaled = LinearHead(DIRECTIONS / 100, head.bias, head.classes)
    labels = np.arange(30) % 3
    features = draw(labels, 0)
    expected = adapt_head(head, features, labels, ()).logits(features)
    np.testing.assert_allclose(
        adapt_head(scaled, 100 * features, labels, ()).logits(100 * features), expected, atol=1e-4
    )


def test_features_of_a_diverged_training_are_refused() -> None:
    head = LinearHead(DIRECTIONS, np.zeros(3, np.float32), Classes("abc"))
    with pytest.raises(ArtifactError, match="not finite"):
        adapt_head(head, np.full((3, FEATURES), np.nan, np.float32), np.arange(3), ())
