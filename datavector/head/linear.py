"""The linear classification head, and the one-vs-rest encoding in which case-level heads are solved.

The features of a case are the mean of its images' features, weighted by their pooling weights (see
`datavector.head.case_pooling`). These weights differ by class, so a case has different features for each class. A
case-level multi-class head is therefore solved one-vs-rest: like a multi-label head, with a pair of rows (rest, class)
per class.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorFile
from datavector.evaluation.patient_counts import softmax
from datavector.head.case_pooling import CaseSizes, pool_logits, pooling_weights
from datavector.head.ridge import FeatureStatistics, compute_row_statistics, solve_head_by_group
from datavector.labels import UNKNOWN, Classes, Labels, competing_classes, has_competing_classes, known_labels

RIDGE_PENALTY = 1.0
BIAS_OFFSET_ITERATIONS = 100  # The more confident a head is, the more iterations its offsets need to converge.


def is_one_vs_rest(classes: Classes) -> bool:
    """Return whether the head is solved one-vs-rest, which holds for case-level multi-class models."""
    return classes.is_case_level and not classes.is_multilabel


def one_vs_rest_classes(classes: Classes) -> Classes:
    """Return the class layout of the feature statistics: a (rest, class) pair per class if solved one-vs-rest."""
    if not is_one_vs_rest(classes):
        return classes
    names = []
    for name in classes:
        names += [f"other than {name}", name]
    return Classes(names, is_multilabel=True, max_images=classes.max_images)


def one_vs_rest_labels(labels: Labels, classes: Classes) -> Labels:
    """Convert class indices to one-hot rows `(num_cases, num_classes)` if the head is solved one-vs-rest."""
    if not is_one_vs_rest(classes):
        return labels
    one_hot = labels[:, None] == np.arange(len(classes))
    return np.where(labels[:, None] == UNKNOWN, UNKNOWN, one_hot)


def one_vs_rest_counts(counts: Sequence[int], classes: Classes) -> Sequence[int]:
    """Convert per-class case counts to (rest, class) pairs of counts if the head is solved one-vs-rest."""
    if not is_one_vs_rest(classes):
        return counts
    total = sum(counts)
    pair_counts = []
    for count in counts:
        pair_counts += [total - count, count]
    return pair_counts


@dataclass(frozen=True, eq=False)
class LinearHead:
    """A linear head in the layout in which it is solved: one row per class of `one_vs_rest_classes(classes)`.

    Attributes:
        weight: `(num_rows, num_features)`.
        bias: `(num_rows,)`.
        classes: The base model's classes.
    """

    weight: FloatArray
    bias: FloatArray
    classes: Classes

    @classmethod
    def from_network(cls, weight: FloatArray, bias: FloatArray, classes: Classes) -> LinearHead:
        """Convert from the network's layout, with one row per class. One-vs-rest heads get zeros as the rest rows."""
        if is_one_vs_rest(classes):
            weight = np.stack([0 * weight, weight], axis=1).reshape(-1, weight.shape[1])
            bias = np.stack([0 * bias, bias], axis=1).ravel()
        return cls(weight, bias, classes)

    @classmethod
    def zeros(cls, base: BaseModelFolder) -> LinearHead:
        weight = np.zeros((len(one_vs_rest_classes(base.classes)), base.features), dtype=FLOAT)
        return cls(weight, weight[:, 0].copy(), base.classes)

    @classmethod
    def read(cls, file: TensorFile, base: BaseModelFolder) -> LinearHead:
        """Read the head from a weights file, or the head's change from a vector file (a hospital's weight delta)."""
        return cls.from_network(file.read(f"{base.head}.weight"), file.read(f"{base.head}.bias"), base.classes)

    def to_network(self) -> tuple[FloatArray, FloatArray]:
        """Return the weight and bias in the network's layout, with one row per class."""
        if not is_one_vs_rest(self.classes):
            return self.weight, self.bias
        return self.weight[1::2] - self.weight[::2], self.bias[1::2] - self.bias[::2]

    def tensors(self, base: BaseModelFolder) -> dict[str, FloatArray]:
        """Return the weight and bias in the network's layout, keyed by their state dict names."""
        weight, bias = self.to_network()
        return {f"{base.head}.weight": weight, f"{base.head}.bias": bias}

    @property
    def norm(self) -> float:
        """The L2 norm of the weight and bias together."""
        return float(np.linalg.norm(np.column_stack([self.weight, self.bias]).astype(np.float64)))

    def logits(self, features: FloatArray) -> FloatArray:
        """Map features `(num_images, num_features)` to image logits `(num_images, num_classes)`."""
        weight, bias = self.to_network()
        logits: FloatArray = features @ weight.T + bias
        return logits

    def sample_logits(self, features: FloatArray, case_sizes: CaseSizes) -> FloatArray:
        """Map the images' features to the logits of their cases; without `case_sizes`, to their own."""
        return pool_logits(self.logits(features), case_sizes, is_multilabel=self.classes.is_multilabel)

    def with_bias_offsets(self, offsets: FloatArray) -> LinearHead:
        """Return a head that adds `offsets`, `(num_classes,)`, to the logits."""
        weight, bias = self.to_network()
        return LinearHead.from_network(weight, bias + offsets, self.classes)

    def project(self, matrix: FloatArray) -> LinearHead:
        """Return a head whose weight is `weight @ matrix`: this head in another feature basis."""
        return replace(self, weight=(self.weight @ matrix).astype(FLOAT))

    def refit(self, statistics: FeatureStatistics, *, penalty: float, prior_bias_fraction: float = 0.0) -> LinearHead:
        """Fit a ridge classifier from feature statistics, with this head as the prior to shrink towards.

        Args:
            penalty: Ridge penalty, in units of the mean feature variance.
            prior_bias_fraction: Fraction of this head's logits at the centroid (the mean of the class means) that is
                retained in the new bias.
        """
        softmax_size = one_vs_rest_classes(self.classes).softmax_size
        weight, bias = solve_head_by_group(
            statistics, self.weight, self.bias, softmax_size, penalty=penalty, prior_bias_fraction=prior_bias_fraction
        )
        return replace(self, weight=weight, bias=bias)

    def fit(
        self, features: FloatArray, labels: Labels, case_sizes: CaseSizes, *, penalty: float = RIDGE_PENALTY
    ) -> LinearHead:
        """Fit a class-balanced ridge classifier, shrunk towards this head. Classes without samples keep their rows.

        A case's features are the mean of its images'. The biases are then shifted, so that pooling favours no class.

        Args:
            features: `(num_images, num_features)`.
            labels: Of the images, or of the cases.
            case_sizes: Empty if every image has its own label.
            penalty: Ridge strength, in units of the mean feature variance.
        """
        samples, class_indices = known_labels(one_vs_rest_labels(labels, self.classes))
        if len(case_sizes):
            rows = np.stack([case.mean(axis=0) for case in np.split(features, np.cumsum(case_sizes)[:-1])])
        else:
            rows = features
        head = self.refit(compute_row_statistics(rows[samples], class_indices, len(self.bias)), penalty=penalty)
        if not len(case_sizes):
            return head
        logits = head.sample_logits(features, case_sizes)
        return head.with_bias_offsets(fit_bias_offsets(logits, labels, self.classes.softmax_size))


def features_by_label(
    features: FloatArray, labels: Labels, case_sizes: CaseSizes, logits: FloatArray, classes: Classes
) -> tuple[FloatArray, NDArray[np.int64]]:
    """Build one feature row per known label. For a case, pool its images' features with the weights of that label.

    Args:
        features: `(num_images, num_features)`.
        labels: In one-vs-rest encoding where that applies; see `one_vs_rest_labels`.
        case_sizes: Number of images in each case. Empty if every image has its own label.
        logits: `(num_images, num_classes)`. They determine the pooling weights, and are unused without cases.
        classes: The base model's classes.

    Returns:
        The rows `(num_known, num_features)`, and their indices into `one_vs_rest_classes(classes)`, `(num_known,)`.
    """
    samples, class_indices = known_labels(labels)
    if not classes.is_case_level:
        return features[samples], class_indices
    weights = pooling_weights(logits, case_sizes, is_multilabel=classes.is_multilabel)[:, classes.output_slice]
    case_ends = np.cumsum(case_sizes)
    pooled = np.zeros((len(class_indices), features.shape[1]), dtype=features.dtype)
    for row, (case, class_index) in enumerate(zip(samples.tolist(), class_indices.tolist(), strict=True)):
        case_images = slice(case_ends[case] - case_sizes[case], case_ends[case])
        pair = class_index // 2
        pooled[row] = weights[case_images, pair] @ features[case_images]
    return pooled, class_indices


def fit_bias_offsets(logits: FloatArray, labels: Labels, softmax_size: int) -> FloatArray:
    """Fit logit offsets with which each class is predicted as often as it occurs, in expectation.

    Log-mean-exp pooling gives a lower logit when few images show a class than when many do. A head that was solved from
    pooled features would therefore too rarely predict findings that appear in only a few slices. The offsets are fitted
    by iterative scaling, with all classes weighted equally.

    Args:
        logits: Case logits `(num_cases, num_classes)`.
        labels: Labels of those cases.
        softmax_size: Number of mutually exclusive classes in each softmax group.

    Returns:
        float32 `(num_classes,)`.
    """
    num_classes = logits.shape[1]
    cases, class_indices = known_labels(labels)
    class_counts = np.bincount(class_indices, minlength=num_classes)
    group_classes = competing_classes(class_indices, softmax_size)
    group_logits = np.take_along_axis(logits.astype(np.float64)[cases], group_classes, axis=1)
    true_class_counts = class_counts[class_indices][:, None]

    is_fitted = (class_counts > 0) & has_competing_classes(class_counts, softmax_size)

    offsets = np.zeros(num_classes)
    for _ in range(BIAS_OFFSET_ITERATIONS):
        probabilities = softmax(group_logits + offsets[group_classes], softmax_size)
        # The cases of each class have a total weight of 1, so the target for every predicted mass is 1.
        predicted_mass = np.zeros(num_classes)
        np.add.at(predicted_mass, group_classes, probabilities / true_class_counts)
        offsets[is_fitted] -= np.log(predicted_mass[is_fitted])
    return offsets.astype(np.float32)
