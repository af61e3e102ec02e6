"""The linear classification head, and its fit from the features of labelled images or cases.

Tests: tests/datavector/head/test_linear.py, tests/datavector/head/test_ridge.py.
"""

from dataclasses import dataclass, replace

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorFile
from datavector.evaluation.patient_counts import softmax
from datavector.head.case_pooling import CaseSizes, mean_of_cases, pool_logits
from datavector.head.ridge import fit_ridge
from datavector.labels import (
    UNKNOWN,
    Classes,
    Labels,
    competing_classes,
    has_competing_classes,
    known_labels,
    multilabel_classes,
)

RIDGE_PENALTY = 1.0  # in units of the mean feature variance
BIAS_OFFSET_ITERATIONS = 100  # The more confident a head is, the more iterations its offsets need to converge.


@dataclass(frozen=True, eq=False)
class LinearHead:
    """A network's final linear layer.

    Attributes:
        weight: `(num_classes, num_features)`.
        bias: `(num_classes,)`.
    """

    weight: FloatArray
    bias: FloatArray
    classes: Classes

    @classmethod
    def zeros(cls, base: BaseModelFolder) -> LinearHead:
        weight = np.zeros((len(base.classes), base.features), dtype=FLOAT)
        return cls(weight, weight[:, 0].copy(), base.classes)

    @classmethod
    def read(cls, file: TensorFile, base: BaseModelFolder) -> LinearHead:
        """Read the head from a file of weights."""
        return cls(file.read(f"{base.head}.weight"), file.read(f"{base.head}.bias"), base.classes)

    def tensors(self, base: BaseModelFolder) -> dict[str, FloatArray]:
        """Return the weight and bias by their names in a state dict."""
        return {f"{base.head}.weight": self.weight, f"{base.head}.bias": self.bias}

    def logits(self, features: FloatArray) -> FloatArray:
        """Map features `(num_images, num_features)` to image logits `(num_images, num_classes)`."""
        logits: FloatArray = features @ self.weight.T + self.bias
        return logits

    def sample_logits(self, features: FloatArray, case_sizes: CaseSizes) -> FloatArray:
        """Map the images' features to the logits of their cases; without `case_sizes`, to their own."""
        return pool_logits(self.logits(features), case_sizes, is_multilabel=self.classes.is_multilabel)

    def fit(self, features: FloatArray, labels: Labels, case_sizes: CaseSizes) -> LinearHead:
        """Fit a class-balanced ridge classifier, shrunk towards this head. Classes without samples follow this head.

        A case's features are the mean of its images'. The biases are then shifted, so that pooling favours no class.

        Args:
            features: `(num_images, num_features)`.
            labels: Of the images, or of the cases.
            case_sizes: Empty if every image has its own label.
        """
        if not len(case_sizes):
            return self._fit_ridge(features, labels)
        fit = self._fit_ridge if self.classes.is_multilabel else self._fit_one_vs_rest
        head = fit(mean_of_cases(features, case_sizes), labels)
        offsets = fit_bias_offsets(head.sample_logits(features, case_sizes), labels, self.classes.softmax_size)
        return replace(head, bias=head.bias + offsets)

    def _fit_ridge(self, features: FloatArray, labels: Labels) -> LinearHead:
        samples, class_indices = known_labels(labels)
        softmax_size = self.classes.softmax_size
        weight, bias = fit_ridge(
            features[samples], class_indices, self.weight, self.bias, softmax_size=softmax_size, penalty=RIDGE_PENALTY
        )
        return replace(self, weight=weight, bias=bias)

    def _fit_one_vs_rest(self, features: FloatArray, labels: Labels) -> LinearHead:
        """Fit each class like a finding, because each logit is pooled over a case's images on its own."""
        one_hot = np.where(labels[:, None] == UNKNOWN, UNKNOWN, labels[:, None] == np.arange(len(self.classes)))
        weight = np.stack([0 * self.weight, self.weight], axis=1).reshape(-1, self.weight.shape[1])
        bias = np.stack([0 * self.bias, self.bias], axis=1).ravel()
        pairs = LinearHead(weight, bias, multilabel_classes(self.classes))._fit_ridge(features, one_hot)
        return replace(self, weight=pairs.weight[1::2] - pairs.weight[::2], bias=pairs.bias[1::2] - pairs.bias[::2])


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
