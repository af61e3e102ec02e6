"""The *shared head*: the classifier in the base model, against which every hospital fine-tunes.

Vectors add up only if they serve the same classifier (FedBABU, arXiv 2106.06042). Its logits are kept small: from an
overconfident head, fine-tuning degrades the backbone's features.

Tests: tests/datavector/head/test_shared.py.
"""

import numpy as np

from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.head.case_pooling import CaseSizes
from datavector.head.linear import LinearHead
from datavector.labels import Classes, Labels, count_labels, has_competing_classes
from datavector.merge.vector_set import DoubleArray

LOGIT_STD = 0.6  # on the reference set
RANDOM_ROW_NORM = 0.5  # without a reference set, before the rows are centred


def random_head(classes: Classes, num_features: int, seed: int) -> LinearHead:
    """Draw the shared head of a base model without a reference set: orthogonal rows, centred, and no biases."""
    weight = RANDOM_ROW_NORM * _centre(_orthonormal_rows(len(classes), num_features, seed), classes)
    return LinearHead(weight.astype(FLOAT), np.zeros(len(classes), dtype=FLOAT), classes)


def fit_shared_head(
    classes: Classes, features: FloatArray, labels: Labels, case_sizes: CaseSizes, seed: int
) -> LinearHead:
    """Fit the shared head on the reference set. Classes that the set cannot tell from any other get random rows.

    All logits are 0 at the mean of the features.

    Args:
        features: The pretrained backbone's output for the training split, `(num_images, num_features)`.
        labels: Of the images, or of the cases.
        case_sizes: Empty if every image has its own label.
        seed: Of the random rows.
    """
    mean = features.mean(axis=0, dtype=np.float64)
    centred_features = features - mean
    counts = count_labels(labels, len(classes))
    is_fitted = (counts > 0) & has_competing_classes(counts, classes.softmax_size)

    zeros = np.zeros((len(classes), len(mean)), dtype=FLOAT)
    ridge = LinearHead(zeros, zeros[:, 0], classes).fit(features, labels, case_sizes).weight
    random_rows = _orthonormal_rows(len(classes), len(mean), seed)

    weight = np.zeros(zeros.shape)
    for rows, is_used in ((ridge.astype(np.float64), is_fitted), (random_rows, ~is_fitted)):
        if is_used.any():
            used_rows = _centre(rows, classes)[is_used]
            weight[is_used] = LOGIT_STD * used_rows / ((centred_features @ used_rows.T).std() or 1.0)
    return LinearHead(weight.astype(FLOAT), (-weight @ mean).astype(FLOAT), classes)


def _orthonormal_rows(num_rows: int, num_features: int, seed: int) -> DoubleArray:
    """Draw random orthonormal rows. If there are more rows than features, the columns are orthonormal instead."""
    left, _, right = np.linalg.svd(np.random.default_rng(seed).normal(size=(num_rows, num_features)), False)
    rows: DoubleArray = left @ right
    return rows


def _centre(rows: DoubleArray, classes: Classes) -> DoubleArray:
    """Subtract the mean row from each softmax group, which leaves the probabilities as they are."""
    groups = rows.reshape(-1, classes.softmax_size, rows.shape[1])
    centred: DoubleArray = (groups - groups.mean(axis=1, keepdims=True)).reshape(rows.shape)
    return centred
