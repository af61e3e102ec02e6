"""The linear head of a case-level (multiple-instance) model."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from agent.evaluation.evaluator import compute_disclosable_statistics
from datavector.data import DecodedImages, ImageRecord
from datavector.evaluation.patient_counts import softmax
from datavector.head.case_pooling import pool_logits
from datavector.head.linear import (
    LinearHead,
    features_by_label,
    fit_bias_offsets,
    one_vs_rest_classes,
    one_vs_rest_counts,
    one_vs_rest_labels,
)
from datavector.head.ridge import compute_row_statistics
from datavector.labels import Classes, count_labels, multilabel_classes
from datavector.training.inference import ModelOutputs
from datavector.wire.evaluation_reports import from_statistics_message, to_statistics_message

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
def test_head_refit_from_case_statistics_classifies_cases_by_their_decisive_images(classes: Classes) -> None:
    features, labels = random_cases(classes, 90)
    sizes = (CASE_SIZE,) * 90
    binary_classes = one_vs_rest_classes(classes)
    zeros = np.zeros((len(binary_classes), FEATURES), np.float32)
    zero_head = head = LinearHead(zeros, zeros[:, 0], classes)
    for _ in range(3):
        labelled_features = features_by_label(
            features, one_vs_rest_labels(labels, classes), sizes, head.logits(features), classes
        )
        head = zero_head.refit(compute_row_statistics(*labelled_features, len(binary_classes)), penalty=0.1)
    test_features, test_labels = random_cases(classes, 300, seed=1)
    case_logits = pool_logits(head.logits(test_features), (CASE_SIZE,) * 300, is_multilabel=classes.is_multilabel)
    predictions = case_logits[:, 1::2] > case_logits[:, ::2] if classes.is_multilabel else case_logits.argmax(axis=1)
    assert (predictions == test_labels).mean() > 0.95
    mean_features = features.reshape(90, CASE_SIZE, -1).mean(axis=1)
    assert np.abs(labelled_features[0]).max() > 2 * np.abs(mean_features).max(), (
        "case features must not be the mean of all images"
    )


def test_linear_head_round_trips_through_network_weights() -> None:
    rng = np.random.default_rng(0)
    parameters = rng.normal(size=(3, 5)).astype(np.float32), rng.normal(size=3).astype(np.float32)
    for actual, expected in zip(
        LinearHead.from_network(*parameters, SINGLE_LABEL).to_network(), parameters, strict=True
    ):
        np.testing.assert_array_equal(actual, expected)


@pytest.mark.parametrize("classes", [SINGLE_LABEL, MULTILABEL], ids=["single-label", "multi-label"])
def test_aggregator_accepts_case_level_feature_statistics_from_agent(classes: Classes) -> None:
    features, labels = random_cases(classes, 60)
    labels[:3] = 2 if not classes.is_multilabel else labels[:3]
    records = tuple(ImageRecord(Path(str(number)), (), group=str(number // 2)) for number in range(60))
    images = DecodedImages(torch.empty(0), torch.from_numpy(labels), records, (), (CASE_SIZE,) * 60)
    logits = torch.from_numpy(features[:, : len(classes)])
    announced = count_labels(labels, len(classes))
    projection = np.eye(4, FEATURES, dtype=np.float32)
    outputs = ModelOutputs(logits, torch.from_numpy(features), logits)
    included, statistics = compute_disclosable_statistics(outputs, images, projection, classes, announced > 0, 5)
    received = from_statistics_message(
        to_statistics_message(statistics), 4, one_vs_rest_counts(announced.tolist(), classes)
    )
    assert included == [*records]
    assert received.counts.tolist() == statistics.counts.tolist() == one_vs_rest_counts(announced.tolist(), classes)
    assert len(received.counts) == 2 * len(classes.output_names)


def test_bias_offsets_match_predicted_class_frequency_to_prevalence() -> None:
    rng = np.random.default_rng(0)
    labels = np.arange(60) % 2
    logits = rng.normal(size=(60, 2)).astype(np.float32)
    logits[:, 1] += 2 * labels - 3
    adjusted = logits + fit_bias_offsets(logits, labels, 2)
    assert abs(softmax(adjusted, 2)[:, 1].sum() - 30) < 0.1
    assert (adjusted.argmax(axis=1) == labels).mean() > (logits.argmax(axis=1) == labels).mean()
