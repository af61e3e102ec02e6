"""What is probable among a hospital's own patients, and which model knows it better.

Models take all classes to be equally common. Here they are told how common each one is at the hospital.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.patient_counts import People, softmax
from datavector.labels import Classes, Labels, competing_classes
from datavector.release.prevalence import Frequencies

RELEASE, OWN, BASE = "the release", "your own model", "the base model"
TELLING = 0.1  # half the width of an interval that still tells something

Gain = tuple[float, float]
"""By how much the release is better than the hospital's own model, and half the width of the 95 % interval."""


@dataclass(frozen=True, eq=False)
class Probable:
    """The patients about whom models are right.

    Who gets no answer from the release is left out.

    Attributes:
        labels: the class of each patient; with several labels of each known finding of each patient.
        compared: whether the models are compared about it: not about findings that the own model was never taught.
        right: by model whether it is right about each of them, as it answers and told how common each class is here.
            Shape (2, patients).
    """

    classes: Classes
    labels: NDArray[np.int64]
    compared: NDArray[np.bool_]
    right: Mapping[str, NDArray[np.bool_]]

    @classmethod
    def count(
        cls,
        labels: Labels,
        patients: Sequence[str],
        classes: Classes,
        logits: Mapping[str, FloatArray],
        frequencies: Frequencies,
        taught: NDArray[np.bool_],
    ) -> Probable:
        """Counts the answers.

        Args:
            labels, patients: as for `People.find`, without the labels of images that get no answer.
            logits: of each model, by name.
            frequencies: of the hospital's patients, these among them.
            taught: for each class whether the hospital's own model was taught it.
        """
        people, told = People.find(labels, patients), np.log(frequencies.weights(classes, besides=labels))
        compared = (taught | (not classes.is_multilabel))[people.labels]

        def right(given: FloatArray) -> NDArray[np.bool_]:
            answers, _ = most_probable(
                people.labels, people.mean(softmax(given, classes.softmax_size)), classes.softmax_size
            )
            return np.asarray(answers == people.labels)

        found = {name: np.stack([right(given), right(given + told)]) for name, given in logits.items()}
        return cls(classes, people.labels, compared, found)

    def found(self) -> NDArray[np.int64]:
        """The patients of each class about whom the release is right if it is told: shape (classes,)."""
        return np.bincount(self.labels[self.right[RELEASE][1]], minlength=len(self.classes))

    def rows(self) -> list[tuple[str, int, int]]:
        """For each model the number of right answers, as it answers and told how common each class is here."""
        return [(name, *both[:, self.compared].sum(axis=1).tolist()) for name, both in self.right.items()]

    def gain(self) -> Gain | None:
        """The difference of both models' shares of right answers, where they are told; None without an own model."""
        if OWN not in self.right:
            return None
        if not self.compared.any():
            return 0.0, 1.0
        release, own = (self.right[name][1, self.compared] for name in (RELEASE, OWN))
        return difference(release.astype(float) - own, self.labels[self.compared] // self.classes.softmax_size, 1)

    def sentence(self) -> str:
        """The answer to the question what a patient here probably has, in words."""
        told, gain = {name: number for name, _, number in self.rows()}, self.gain()
        kind, unit = ("finding", "answers about findings") if self.classes.is_multilabel else ("class", "patients")
        right = f"is right about {told[RELEASE]} of {self.compared.sum()} {unit}"
        if gain is None:
            return f"Told how common each {kind} is here, the release {right}."
        said = f"{compare(gain, 'accuracy')}: told how common each {kind} is here, it {right}"
        return f"{said}, and your own model about {told[OWN]}."


def most_probable(
    labels: NDArray[np.int64], probabilities: NDArray[np.float64], softmax_size: int
) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """The most probable class of those that compete for each label, and its probability."""
    classes = competing_classes(labels, softmax_size)
    given = np.take_along_axis(probabilities, classes, axis=1)
    return classes[np.arange(len(labels)), given.argmax(axis=1)], given.max(axis=1)


def difference(differences: NDArray[np.float64], groups: NDArray[np.int64], apart: int) -> Gain:
    """The mean of differences between two models on the same patients: over groups that count alike.

    Args:
        apart: so many groups after one another have different patients; others may share theirs.
    """
    own = [differences[groups == group] for group in np.unique(groups)]
    errors = [(each.var() + 1 / (len(each) + 1)) / (len(each) + 1) for each in own]  # few are never certain
    together = np.reshape(errors, (-1, min(apart, len(errors)))).sum(axis=1)  # errors of the others need not cancel
    return float(np.mean([each.mean() for each in own])), float(1.96 * np.sqrt(together).sum() / len(own))


def judge(found: Gain | None) -> str:
    """The kind of a box: good, also where both are as good; bad; warn where too few tell; plain without a gain."""
    if found is None:
        return "plain"
    gain, margin = found
    if abs(gain) > margin:
        return "good" if gain > 0 else "bad"
    return "warn" if margin > TELLING else "good"


def compare(found: Gain, figure: str) -> str:
    """A comparison of the release with the hospital's own model in words, without a full stop."""
    gain, margin = found
    low, high = 100 * max(gain - margin, -1), 100 * min(gain + margin, 1)
    points = f"({100 * gain:+.1f} points of {figure}, from {low:+.1f} to {high:+.1f})"
    if judge(found) == "warn":
        return f"Too few patients to tell whether the release or your own model is better {points}"
    if abs(gain) <= margin:
        return f"As far as these patients can tell, the release is as good as your own model {points}"
    return f"The release is {'better' if gain > 0 else 'WORSE'} than your own model {points}"
