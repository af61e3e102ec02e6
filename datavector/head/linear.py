"""The last layer of a model of cases: several pictures that have one label together.

A case counts as the mean of its pictures' features, weighted by how much its logit rests on each
(`datavector.case_pooling`).
So a case has other features for each class. Classes of which a case has only one are therefore solved like findings:
each is there or not. As findings, exclusive classes are pairs, and their layer has two rows for each.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorFile
from datavector.case_pooling import Sizes, shares
from datavector.evaluation.patient_counts import softmax
from datavector.head.ridge import FeatureSums, solve_heads
from datavector.labels import UNKNOWN, Classes, Labels, competing_classes, known_labels

LEVELLED = 100  # steps of `level`: the surer the answers of a layer are, the more it takes


def solved_apart(classes: Classes) -> bool:
    """True if each class is solved as a finding, though a case has only one."""
    return classes.is_case_level and not classes.is_multilabel


def apart(classes: Classes) -> Classes:
    """The classes of sums of features: for a model of cases always pairs."""
    if not solved_apart(classes):
        return classes
    names = (each for label in classes for each in (f"others than {label}", label))
    return Classes(names, is_multilabel=True, pictures=classes.pictures)


def labels_apart(labels: Labels, classes: Classes) -> Labels:
    """The labels of cases as findings, shape (cases, classes)."""
    if not solved_apart(classes):
        return labels
    return np.where(labels[:, None] == UNKNOWN, UNKNOWN, labels[:, None] == np.arange(len(classes)))


def counts_apart(counts: Sequence[int], classes: Classes) -> Sequence[int]:
    """The number of cases of each of `apart(classes)`, from those of each class."""
    if not solved_apart(classes):
        return counts
    return [number for own in counts for number in (sum(counts) - own, own)]


@dataclass(frozen=True, eq=False)
class Layer:
    """A last layer, which knows its classes.

    Attributes:
        weight, bias: with a row for each of `apart(classes)`: shapes (rows, features) and (rows,).
        classes: the base model's.
    """

    weight: FloatArray
    bias: FloatArray
    classes: Classes

    @classmethod
    def from_network(cls, weight: FloatArray, bias: FloatArray, classes: Classes) -> Layer:
        """A layer as networks have it, with a row for each class. The rows for its absence are zero."""
        if solved_apart(classes):
            weight, bias = (np.stack([0 * part, part], axis=1) for part in (weight, bias))
            weight, bias = weight.reshape(-1, weight.shape[2]), bias.ravel()
        return cls(weight, bias, classes)

    @classmethod
    def read(cls, file: TensorFile, base: BaseModel) -> Layer:
        """The last layer of a network, or the change of one."""
        return cls.from_network(file.read(f"{base.head}.weight"), file.read(f"{base.head}.bias"), base.classes)

    def for_network(self) -> tuple[FloatArray, FloatArray]:
        """Weight and bias as networks have them: the opposite of `from_network`."""
        if not solved_apart(self.classes):
            return self.weight, self.bias
        return self.weight[1::2] - self.weight[::2], self.bias[1::2] - self.bias[::2]

    def tensors(self, base: BaseModel) -> dict[str, FloatArray]:
        """The same by the names that the network gives them."""
        return dict(zip((f"{base.head}.weight", f"{base.head}.bias"), self.for_network(), strict=True))

    @property
    def norm(self) -> float:
        """The Euclidean norm of weight and bias together."""
        return float(np.linalg.norm(np.column_stack([self.weight, self.bias]).astype(np.float64)))

    def logits(self, features: FloatArray) -> FloatArray:
        """The answers for images, or for pictures of cases: shape (images, classes)."""
        weight, bias = self.for_network()
        logits: FloatArray = features @ weight.T + bias
        return logits

    def shifted(self, logits: FloatArray) -> Layer:
        """The layer that adds these numbers to the logits of the classes."""
        weight, bias = self.for_network()
        return Layer.from_network(weight, bias + logits, self.classes)

    def turned(self, directions: FloatArray) -> Layer:
        """The layer for features in other directions: each row is multiplied with them."""
        return replace(self, weight=(self.weight @ directions).astype(FLOAT))

    def solved(self, sums: FeatureSums, *, strength: float, kept: float = 0.0) -> Layer:
        """The layer that sums of features determine, drawn to this one: `solve_heads` has the arguments."""
        rivals = apart(self.classes).softmax_size
        weight, bias = solve_heads(sums, self.weight, self.bias, rivals, strength=strength, kept=kept)
        return replace(self, weight=weight, bias=bias)


def features_by_label(
    features: FloatArray, labels: Labels, sizes: Sizes, logits: FloatArray, classes: Classes
) -> tuple[FloatArray, NDArray[np.int64]]:
    """The features of the image, or case, of each known label, and the label's class.

    Args:
        features: of all images, shape (images, features).
        labels: as `labels_apart` returns them. So are the classes that are returned.
        logits: of all images, shape (images, classes). They only count where labels are of cases.
        classes: the base model's.
    """
    samples, truth = known_labels(labels)
    if not classes.is_case_level:
        return features[samples], truth
    parts, ends = shares(logits, sizes, several=classes.is_multilabel), np.cumsum(sizes)
    parts = parts[:, classes.output_slice]
    found = np.zeros((len(truth), features.shape[1]), dtype=features.dtype)
    for row, (case, label) in enumerate(zip(samples.tolist(), truth.tolist(), strict=True)):
        own = slice(ends[case] - sizes[case], ends[case])
        found[row] = parts[own, label // 2] @ features[own]
    return found, truth


def level(logits: FloatArray, labels: Labels, softmax_size: int) -> FloatArray:
    """The numbers to add to the logits of cases, so that each class is expected as often as it is there.

    A soft maximum over few pictures that decide is lower than one over many that are alike. So a layer that was solved
    from the pictures that count would name a class too rarely that few pictures show.

    Args:
        logits, labels: of cases whose labels are known; all classes count alike, however many cases they have.
    Returns:
        float32, shape (classes,).
    """
    cases, truth = known_labels(labels)
    places, counts = competing_classes(truth, softmax_size), np.bincount(truth, minlength=logits.shape[1])
    given = np.take_along_axis(logits.astype(np.float64)[cases], places, axis=1)
    several = (counts.reshape(-1, softmax_size) > 0).sum(
        axis=1
    ) > 1  # else there is nothing to weigh against each other
    there = (counts > 0) & np.repeat(several, softmax_size)
    shift = np.zeros(logits.shape[1])
    for _ in range(LEVELLED):
        expected = np.zeros(len(shift))
        np.add.at(expected, places, softmax(given + shift[places], softmax_size) / counts[truth][:, None])
        shift[there] -= np.log(expected[there])
    return shift.astype(np.float32)
