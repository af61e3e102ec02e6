"""Evaluates a personalised model on the test split that it is chosen on: each patient by the others' thresholds."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.decisions import ClassDecisions, DecisionCounts, decide
from datavector.evaluation.patient_counts import PatientIndex, softmax
from datavector.evaluation.samples import number_patients
from datavector.personalisation.choice import Choice, HeldOut, Mask

FOLDS = 10


class Transition(NamedTuple):
    """A patient's decisions on a class, by the release and by the personalised model."""

    has_class: bool
    before: str
    after: str


POSITIVE_TO_INDETERMINATE = Transition(True, "positive", "indeterminate")


class DecisionChange(NamedTuple):
    """How many patients make each transition on a class."""

    label: str
    transitions: Counter[Transition]

    @property
    def before(self) -> ClassDecisions:
        return self._count(Counter((step.has_class, step.before) for step in self.transitions.elements()))

    @property
    def after(self) -> ClassDecisions:
        return self._count(Counter((step.has_class, step.after) for step in self.transitions.elements()))

    def __str__(self) -> str:
        before, after = self.before, self.after
        text = (
            f"{self.label}: false positives go from {before.without_class.positive} to {after.without_class.positive}, "
            f"and true negatives from {before.without_class.negative} to {after.without_class.negative}."
        )
        if after.with_class.total:
            text += (
                f" Of {after.with_class.total} with it, positives go from {before.with_class.positive} to "
                f"{after.with_class.positive}, and misses (negative or refused) from {before.with_class.misses} to "
                f"{after.with_class.misses}; {self.transitions[POSITIVE_TO_INDETERMINATE]} turn from positive to "
                "indeterminate."
            )
        return text

    def _count(self, counts: Counter[tuple[bool, str]]) -> ClassDecisions:
        with_class, without_class = (
            DecisionCounts(*(counts[has_class, decision] for decision in DecisionCounts._fields))
            for has_class in (True, False)
        )
        return ClassDecisions(self.label, with_class, without_class)


@dataclass(frozen=True, eq=False)
class CrossValidation:
    """The results of a personalised model, with out-of-fold decisions.

    Every fold has the scores and the detector of the served model. Folds that chose their own would describe a mixture
    that nobody serves, and the report's advice could contradict that of `evaluate`.

    Attributes:
        abstained: per sample, whether the model abstains; None without a detector.
        changes: for the classes that have thresholds.
    """

    logits: FloatArray
    abstained: Mask | None
    changes: Sequence[DecisionChange]

    @classmethod
    def run(cls, test: HeldOut) -> CrossValidation:
        served = Choice.fit(test)
        transitions = defaultdict[str, Counter[Transition]](Counter)
        for is_held in split_into_folds(test):
            choice = served.with_thresholds_from(test.subset(~is_held))
            for label, transition in find_transitions(test.subset(is_held), choice):
                transitions[label][transition] += 1
        changes = [DecisionChange(label, transitions[label]) for label in test.classes if label in transitions]
        return cls(served.logits(test), served.abstains(test), changes)


def split_into_folds(test: HeldOut) -> Iterator[Mask]:
    """Deal the patients to FOLDS folds, in the order of their labels, so that each fold has its share of each class."""
    order = np.lexsort(test.labels.reshape(len(test.labels), -1).T)
    folds = np.empty_like(order)
    folds[order] = number_patients([test.patients[sample] for sample in order.tolist()]) % FOLDS
    return (folds == fold for fold in np.unique(folds))


def find_transitions(test: HeldOut, choice: Choice) -> Iterator[tuple[str, Transition]]:
    """Yield each patient's two decisions on each class that has thresholds."""
    before = _decide(test, test.release_logits, test.release_abstains, test.release_thresholds or {})
    after = _decide(test, choice.logits(test), choice.abstains(test), choice.threshold_values)
    for (label, has_class, old), (_, _, new) in zip(before, after, strict=True):
        yield label, Transition(has_class, old, new)


def _decide(
    test: HeldOut, logits: FloatArray, abstained: Mask | None, thresholds: Mapping[str, Mapping[str, float]]
) -> Iterator[tuple[str, bool, str]]:
    """Yield the class, whether the patient has it, and the decision on the mean score of their accepted samples."""
    size = test.classes.softmax_size
    entries = PatientIndex.from_labels(test.labels, test.patients)
    weights = np.ones((len(logits), 1)) if abstained is None else np.where(abstained, 0.0, 1.0)[:, None]
    sums = entries.mean(weights * softmax(logits, size))
    for truth, scores, (accepted,) in zip(entries.labels.tolist(), sums, entries.mean(weights), strict=True):
        first = truth - truth % size
        for index, label in enumerate(test.classes[first : first + size], first):
            if thresholds.get(label):
                decision = decide(scores[index] / accepted, thresholds[label]) if accepted else "refused"
                yield label, index == truth, decision
