"""Adapt a trained head to a few labelled samples: logistic regression, with a penalty on the head's change.

The loss is that of fine-tuning, cross-entropy with logit adjustment, so the result favours no class. It is summed over
the samples, so the head moves only as far as they give evidence. A class without samples takes no part, and keeps its
logit against the mean of the others.

Tests: tests/datavector/head/test_adaptation.py.
"""

import math
from dataclasses import replace

import numpy as np

from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.errors import ArtifactError
from datavector.evaluation.patient_counts import softmax
from datavector.head.case_pooling import CaseSizes, mean_of_cases
from datavector.head.linear import LinearHead
from datavector.labels import Labels, competing_classes, known_labels
from datavector.merge.vector_set import DoubleArray

PENALTY = 1.0  # on half the squared change, for features whose variances add up to 1
TOLERANCE = 1e-6  # the share of the initial error in the loss that may remain


def adapt_head(head: LinearHead, features: FloatArray, labels: Labels, case_sizes: CaseSizes) -> LinearHead:
    """Return the adapted head. For a case, the change of its logits is fitted on the mean of its images' features.

    Args:
        features: `(num_images, num_features)`.
        labels: Of the images, or of the cases.
        case_sizes: Empty if every image has its own label.
    """
    if not np.isfinite(features).all():
        raise ArtifactError("the network's features are not finite", remedy="check whether a training has diverged")
    rows = (mean_of_cases(features, case_sizes) if len(case_sizes) else features).astype(np.float64)
    mean = rows.mean(axis=0)
    scale = math.sqrt(features.var(axis=0, dtype=np.float64).sum()) or 1.0
    inputs = np.column_stack([(rows - mean) / scale, np.ones(len(rows))])

    change = _fit_change(head.sample_logits(features, case_sizes), inputs, labels, head.classes.softmax_size)
    weight_change = change[:, :-1] / scale
    bias_change = change[:, -1] - weight_change @ mean
    return replace(
        head, weight=(head.weight + weight_change).astype(FLOAT), bias=(head.bias + bias_change).astype(FLOAT)
    )


def _fit_change(logits: FloatArray, inputs: DoubleArray, labels: Labels, softmax_size: int) -> DoubleArray:
    """Minimise the penalised loss of `logits + inputs @ change.T` by Nesterov's method, and return the change."""
    samples, class_indices = known_labels(labels)
    targets = np.zeros(logits.shape)
    targets[samples, class_indices] = 1
    is_known = np.zeros(logits.shape, dtype=bool)
    is_known[samples[:, None], competing_classes(class_indices, softmax_size)] = True
    adjusted = logits + np.log(np.maximum(targets.sum(axis=0), np.finfo(np.float64).tiny))

    curvature = np.linalg.norm(inputs, 2) ** 2 / 2 + PENALTY  # an upper bound
    rate = math.sqrt(PENALTY / curvature)  # of convergence
    change = ahead = np.zeros((logits.shape[1], inputs.shape[1]))
    for _ in range(math.ceil(-math.log(TOLERANCE) / rate)):
        errors = is_known * (softmax(adjusted + inputs @ ahead.T, softmax_size) - targets)
        previous, change = change, ahead - (errors.T @ inputs + PENALTY * ahead) / curvature
        ahead = change + (1 - rate) / (1 + rate) * (change - previous)
    return change
