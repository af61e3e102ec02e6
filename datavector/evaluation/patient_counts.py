"""A trial: a hospital asks a model about its own patients, and tells how many it recognised, and how sure it was.

Patients are counted, not images. A patient counts once for each label of its images, with the mean of their
probabilities. An image without a patient counts as a patient of its own.

A hospital does not tell of a class with few patients. Together such patients count as `Rest`, "another diagnosis".
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.evaluation.classification import Confusion, capped, confusion_matrix, reliability
from datavector.evaluation.roc import Scores, count_scores
from datavector.labels import UNKNOWN, Classes, Labels, competing_classes, count_images, drop_labels, known_labels

MOST_GROUPS = 16  # of which a hospital tells
WHOLE = 200  # patients of a hospital that always count; else a small second hospital would take most of them away
SMALLEST_CLASS = 5  # patients of a class that a hospital tells of: the sum over one patient is that patient's features

Group = tuple[str, str]
"""A trait and its value, such as ("sex", "female")."""


@dataclass(frozen=True, eq=False)
class Rest:
    """The patients of classes that have too few to tell of, together.

    Attributes:
        answers: the patients by prediction, shape (classes,).
        bins: as `reliability` returns them.
        scores: the patients by their score for each class, shape (classes, BINS).

    `answers` and `scores` are 0 for classes that the hospital does not tell of: where the model is right, its answers
    are the patients' classes.
    """

    answers: NDArray[np.int64]
    bins: NDArray[np.float64]
    scores: NDArray[np.int64]

    @property
    def right(self) -> NDArray[np.int64]:
        """The numbers of those who were recognised, and of all."""
        return np.asarray(self.bins[:, [1, 0]].sum(axis=0), dtype=np.int64)


@dataclass(frozen=True, eq=False)
class Counts:
    """The counts of a model's answers.

    Attributes:
        confusion: patients by class and prediction, as `confusion_matrix` returns it, without those of `rest`.
        bins: as `reliability` returns them.
        scores: as `count_scores` returns them. None from older agents, which count images instead of patients.
        several: True if classes come in pairs, so that a patient counts once for each pair that is known.
        rest: None if there are too few such patients, or none. Those in it are in `bins`, too, and in `scores` without
            each class that the hospital tells of.
        refused: by class the patients who get no answer, as the model knows none of their images; they are in no other
            number. None if nobody has looked for them.
    """

    confusion: Confusion
    bins: NDArray[np.float64]
    scores: Scores | None = None
    several: bool = False
    rest: Rest | None = None
    refused: NDArray[np.int64] | None = None

    @property
    def classes(self) -> Classes:
        """The classes, without their names."""
        return Classes([""] * len(self.confusion), is_multilabel=self.several)

    @property
    def rivals(self) -> int:
        """As in `datavector.labels`."""
        return self.classes.softmax_size

    @property
    def patients(self) -> int:
        """The number of patients; with several labels, of the finding that most are known to have or not to have."""
        others = int(self.rest.right[1]) if self.rest else 0
        return count_images(self.confusion.sum(axis=1), self.rivals) + others


class Flow(NamedTuple):
    """The patients that a hospital has, by their part in training and trial. Only who is counted is told exactly.

    Attributes:
        taught: those who had a part in its training.
        held_out: those who had none.
        left_out: those of them who are in no count: too few have their class, or their images cannot be read.
    """

    taught: int
    held_out: int
    left_out: int


@dataclass(frozen=True, eq=False)
class Trial:
    """A hospital's trial of a model.

    Attributes:
        groups: the patients' scores by group.
        about: what people say of the hospital's images, by the questions of `datavector.card_fields`.
        untouched: False if those patients may have had a part in the hospital's training. Agents that count images, not
            patients, never said.
        flow: None from older agents.
    """

    counts: Counts
    groups: Mapping[Group, Scores] = field(default_factory=dict)
    about: Mapping[str, str] = field(default_factory=dict)
    untouched: bool = True
    flow: Flow | None = None


@dataclass(frozen=True, eq=False)
class People:
    """The patients behind some images, each with one label. With several labels, a patient counts once for each pair.

    Attributes:
        images: the number of the image of each known label, shape (known,).
        of_label: the number of each known label's person, shape (known,).
        labels: of each person, shape (people,).
        several: True if images have several labels.
    """

    images: NDArray[np.int64]
    of_label: NDArray[np.int64]
    labels: NDArray[np.int64]
    several: bool

    @classmethod
    def find(cls, labels: ArrayLike, patients: Sequence[str] = ()) -> People:
        """Finds the people behind images.

        Args:
            labels: as `datavector.labels.Labels`.
            patients: of each image, "" for an unknown one; empty if none is known.
        """
        images, truth = known_labels(labels)
        seen = dict[object, int]()
        names = [patients[image] for image in images] if patients else [""] * len(truth)
        keys = [(name, label) if name else place for place, (name, label) in enumerate(zip(names, truth, strict=True))]
        of_label = np.array([seen.setdefault(key, len(seen)) for key in keys], dtype=np.int64)
        found = np.zeros(len(seen), dtype=np.int64)
        found[of_label] = truth
        return cls(images, of_label, found, np.ndim(labels) == 2)

    def tellable(self, classes: int, fewest: int) -> NDArray[np.bool_]:
        """True for each class with at least `fewest` patients: shape (classes,). Pairs are told as a whole."""
        return self.whole(np.bincount(self.labels, minlength=classes) >= fewest)

    def whole(self, chosen: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """The chosen classes, without those whose pair is not chosen as a whole."""
        return np.repeat(chosen.reshape(-1, 2).all(axis=1), 2) if self.several else chosen

    def mean(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        """The mean over each person's images. `values` has the shape (images, columns)."""
        sums = np.zeros((len(self.labels), values.shape[1]))
        np.add.at(sums, self.of_label, values[self.images])
        return sums / np.bincount(self.of_label, minlength=len(self.labels))[:, None]


def summable(
    labels: Labels, patients: Sequence[str], told: NDArray[np.bool_], fewest: int
) -> tuple[NDArray[np.bool_], Labels]:
    """Leaves out labels until the sums of features by class rest on at least `fewest` patients, and so tell of nobody.

    With several labels an image is in several sums. If one finding is known of 21 patients and another of 20 of them,
    the difference of both sums is the features of the last one. So patients are left out, too, who make up more than
    one part in `fewest` of any combination of sums. By squares, that part is at most the sum of their leverages.

    Args:
        told: for each class whether its images may be summed.
    Returns:
        As `forget`.
    """
    seen, labels = dict[object, int](), labels.copy()
    who = np.array([seen.setdefault(name or place, len(seen)) for place, name in enumerate(patients)], dtype=np.int64)
    while True:
        there, left = drop_labels(labels, told & People.find(labels, patients).tellable(len(told), fewest))
        if labels.ndim == 1:
            return there, left
        images, truth = known_labels(left)
        member = np.zeros((len(told), len(left)))
        member[truth, images] = 1
        leverage = (np.linalg.pinv(member @ member.T) @ member * member).sum(axis=0)
        parts = np.bincount(who[there], leverage, minlength=len(seen))
        heavy = there & (parts[who] > 1 / fewest + 1e-9)
        if not heavy.any():
            return there, left
        labels[heavy] = UNKNOWN


def softmax(logits: ArrayLike, softmax_size: int) -> NDArray[np.float64]:
    """The probabilities of logits, both of shape (images, classes). Those of rivals add up to 1."""
    given = np.asarray(logits, dtype=np.float64)
    odds = given.reshape(-1, softmax_size)
    odds = np.exp(odds - odds.max(axis=1, keepdims=True))
    return np.asarray(odds / odds.sum(axis=1, keepdims=True)).reshape(given.shape)


def count_answers(
    labels: ArrayLike,
    logits: ArrayLike,
    patients: Sequence[str] = (),
    *,
    fewest: int = 1,
    unfamiliar: NDArray[np.bool_] | None = None,
) -> Counts:
    """Counts a model's answers by patient.

    Args:
        labels, patients: as for `People.find`.
        logits: shape (images, classes).
        fewest: classes with fewer patients are not told. Their patients are `rest` if there are as many together.
        unfamiliar: for each image whether it is unlike all that the model knows. Clients must not use its answer, and
            it counts as little here.
    """
    everybody, rivals = People.find(labels, patients), _rivals(labels, logits)
    told = everybody.tellable(np.shape(logits)[1], fewest)
    people = everybody if unfamiliar is None else People.find(without_answer(labels, unfamiliar), patients)
    probabilities = people.mean(softmax(logits, rivals))
    chosen = told[people.labels]
    truth, given = people.labels[chosen], probabilities[chosen]
    place = competing_classes(truth, rivals)
    theirs, right = np.take_along_axis(given, place, axis=1), truth % rivals
    answers = place[np.arange(len(truth)), theirs.argmax(axis=1)]
    refused = None
    if unfamiliar is not None:
        refused = told * (
            np.bincount(everybody.labels, minlength=len(told)) - np.bincount(people.labels, minlength=len(told))
        )
    counts = Counts(
        confusion_matrix(truth, answers, given.shape[1]),
        reliability(right, theirs),
        count_scores(truth, given, rivals),
        people.several,
        refused=refused,
    )
    if people.several or (~chosen).sum() < max(fewest, 1):
        return counts
    return with_rest(counts, _count_rest(people.labels[~chosen], probabilities[~chosen], told))


def without_answer(labels: ArrayLike, unfamiliar: NDArray[np.bool_]) -> Labels:
    """The labels of images, UNKNOWN for those whose answers clients must not use."""
    known = np.asarray(labels, dtype=np.int64)
    return np.where(unfamiliar if known.ndim == 1 else unfamiliar[:, None], UNKNOWN, known)


def _count_rest(labels: NDArray[np.int64], probabilities: NDArray[np.float64], told: NDArray[np.bool_]) -> Rest:
    answers = np.bincount(probabilities.argmax(axis=1), minlength=len(told)) * told
    scores = count_scores(labels, probabilities, len(told)).sum(axis=1) * told[:, None]
    return Rest(answers, reliability(labels, probabilities), scores)


def with_rest(counts: Counts, rest: Rest) -> Counts:
    """Adds the patients of the classes that `counts` leaves out."""
    return replace(counts, bins=counts.bins + rest.bins, scores=_with_others(counts.scores, rest.scores), rest=rest)


def without_rest(counts: Counts) -> Counts:
    """Takes the patients of `counts.rest` out again."""
    if counts.rest is None:
        return counts
    scores = _with_others(counts.scores, -counts.rest.scores)
    return replace(counts, bins=counts.bins - counts.rest.bins, scores=scores, rest=None)


def _with_others(scores: Scores | None, others: NDArray[np.int64]) -> Scores:
    """Histograms with further patients without each class."""
    assert scores is not None  # noqa: S101  only agents that count patients tell of others
    return scores + np.stack([others, np.zeros_like(others)], axis=1)


def count_patients(labels: ArrayLike, patients: Sequence[str] = ()) -> int:
    """The number of patients with a known label. With one label an image, they count once for each, as in `Counts`."""
    people = People.find(labels, patients)
    if not people.several:
        return len(people.labels)
    return len({(patients[image] if patients else "") or image for image in people.images.tolist()})


def _rivals(labels: ArrayLike, logits: ArrayLike) -> int:
    """The number of classes that compete for each label of an image."""
    return int(np.shape(logits)[1] // math.prod(np.shape(labels)[1:]))


def count_groups(
    labels: ArrayLike, logits: ArrayLike, patients: Sequence[str], traits: Sequence[Mapping[str, str]], fewest: int
) -> dict[Group, Scores]:
    """Counts a model's answers for each group of patients, as `count_answers` does for all.

    If any group of a trait has fewer than `fewest` patients of a class, all groups of the trait leave that class out.
    Otherwise the difference between all patients and the other groups would tell of those few.

    Args:
        traits: of each image, such as {"sex": "female"}.
    """
    people = People.find(labels, patients)
    classes, rivals = np.shape(logits)[1], _rivals(labels, logits)
    probabilities = people.mean(softmax(logits, rivals))
    tellable = people.tellable(classes, fewest)
    first = people.images[np.unique(people.of_label, return_index=True)[1]]
    found = dict[Group, Scores]()
    for trait in dict.fromkeys(name for each in traits for name in each):
        values = np.array([traits[image].get(trait, "") for image in first])
        own = {value: values == value for value in sorted(set(values.tolist()))}
        tables = [np.bincount(people.labels[chosen], minlength=classes) for chosen in own.values()]
        able = np.all([(table == 0) | (table >= fewest) for table in tables], axis=0)
        told = (people.whole(able) & tellable)[people.labels]
        for value, chosen in own.items():
            if value and (chosen & told).any():
                found[trait, value] = count_scores(people.labels[chosen & told], probabilities[chosen & told], rivals)
    return found


def total(counts: Sequence[Counts]) -> Counts:
    """The sum of several hospitals' counts. Histograms and refused patients are of the hospitals that tell of them."""
    scores = [each.scores for each in counts if each.scores is not None]
    rests = [vars(each.rest) for each in counts if each.rest]
    refused = [each.refused for each in counts if each.refused is not None]
    return Counts(
        np.sum([each.confusion for each in counts], axis=0),
        np.sum([each.bins for each in counts], axis=0),
        np.sum(scores, axis=0) if scores else None,
        counts[0].several,
        Rest(**{name: np.sum([each[name] for each in rests], axis=0) for name in rests[0]}) if rests else None,
        np.sum(refused, axis=0) if refused else None,
    )


def capped_total(tables: Sequence[NDArray[np.int64] | Scores], patients: Sequence[int]) -> NDArray[np.float64]:
    """The sum of several hospitals' tables. None weighs more than all others together, or than WHOLE patients.

    Args:
        tables: confusion matrices or histograms, all of one shape.
        patients: of each hospital.
    """
    weights = np.maximum(capped(patients), np.minimum(patients, WHOLE)) / np.maximum(patients, 1)
    summed: NDArray[np.float64] = np.tensordot(weights, np.array(tables), axes=1)
    return summed
