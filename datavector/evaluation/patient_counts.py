"""Patient-level evaluation results, which a hospital computes on its held-out patients and sends to the aggregator.

A patient counts once per distinct label, with the mean probabilities of the images that have this label. An image
without a patient ID counts as a separate patient.

For privacy, classes with few patients are *suppressed*: they are not reported separately. Their patients are pooled in
`RareClassCounts`, which the report calls "another diagnosis".
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.evaluation.classification import Confusion, cap_sample_counts, confusion_matrix, reliability_bins
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.roc import ScoreHistograms, StratifiedScores, score_histograms
from datavector.evaluation.score_noise import ScoreNoise
from datavector.labels import UNKNOWN, Classes, Labels, competing_classes, count_images, known_labels

MAX_SUBGROUPS = 16  # subgroups that a hospital may report
# `capped_total` never scales a hospital down below this many patients. Otherwise a tiny second hospital would shrink a
# large one to its own size.
UNCAPPED_PATIENTS = 200
MIN_CLASS_PATIENTS = 5  # fewest patients of a reported class: a sum over one patient reveals that patient's features
MIN_BASELINE_PATIENTS = 30  # fewest patients on whom a hospital reports its own model
RELIABILITY_GROUP_PATIENTS = 20  # in an uploaded reliability diagram, at least this many share one confidence

Subgroup = tuple[str, str]
"""A subgroup: a patient attribute and its value, such as ("sex", "female")."""


@dataclass(frozen=True, eq=False)
class RareClassCounts:
    """The pooled results for patients of suppressed classes.

    Attributes:
        answers: patients by predicted class, shape (classes,).
        bins: the bins of the reliability diagram, shape (CONFIDENCE_BINS, 3).
        scores: the histogram of these patients' scores for each class, shape (classes, SCORE_BINS).

    `answers` and `scores` are 0 for suppressed classes: most predictions are correct, so they would reveal which rare
    classes the patients have.
    """

    answers: NDArray[np.int64]
    bins: NDArray[np.float64]
    scores: NDArray[np.int64]

    @property
    def correct_and_total(self) -> NDArray[np.int64]:
        """The number of correctly classified patients and the number of all patients, shape (2,)."""
        return np.asarray(self.bins[:, [1, 0]].sum(axis=0), dtype=np.int64)


@dataclass(frozen=True, eq=False)
class EvaluationResults:
    """A model's evaluation results on one dataset.

    Attributes:
        confusion: the confusion matrix, without the patients of `rare_classes`.
        bins: the bins of the reliability diagram, shape (CONFIDENCE_BINS, 3).
        scores: score histograms of negatives and positives, shape (classes, 2, SCORE_BINS). If None, the other
            counts are of images instead of patients.
        is_multilabel: True for a multi-label model. Classes are then (negative, positive) pairs, and a patient counts
            once per labelled finding.
        rare_classes: the patients of suppressed classes; None if even together they are too few. They are included in
            `bins`, and in `scores` as negatives of every reported class.
        ood_patients: per class, the patients whose images are all out-of-distribution. They are excluded from every
            other count. None if OOD detection was not run.
    """

    confusion: Confusion
    bins: NDArray[np.float64]
    scores: ScoreHistograms | None = None
    is_multilabel: bool = False
    rare_classes: RareClassCounts | None = None
    ood_patients: NDArray[np.int64] | None = None

    @property
    def classes(self) -> Classes:
        """The classes, without their names."""
        return Classes([""] * len(self.confusion), is_multilabel=self.is_multilabel)

    @property
    def softmax_size(self) -> int:
        """The number of classes that share one softmax: all of them, or 2 for a multi-label model."""
        return self.classes.softmax_size

    @property
    def patients(self) -> int:
        """The number of patients; if multi-label, the largest number that is labelled for any one finding."""
        rare = int(self.rare_classes.correct_and_total[1]) if self.rare_classes else 0
        return count_images(self.confusion.sum(axis=1), self.softmax_size) + rare


class PatientFlow(NamedTuple):
    """How many of a hospital's patients were trained on, held out and excluded.

    For privacy the numbers are rounded up, but the difference `held_out - left_out` is exact.

    Attributes:
        training: patients used for training or early stopping.
        held_out: patients used for neither.
        left_out: held-out patients excluded from the results, for a suppressed class or unreadable images.
    """

    training: int
    held_out: int
    left_out: int


class Baseline(NamedTuple):
    """A hospital's own model against the evaluated one, on the same patients, in whole percentage points.

    Attributes:
        auroc: the own model's mean AUROC.
        difference: the evaluated model's minus that.
        low, high: the 95% interval of this paired difference, rounded outwards.
    """

    auroc: int
    difference: int
    low: int
    high: int


@dataclass(frozen=True, eq=False)
class PatientEvaluation:
    """One hospital's evaluation of a model.

    Attributes:
        subgroups: score histograms by subgroup.
        about: the description of the hospital's images, by the fields of `datavector.release.card_fields`.
        untouched: False if the evaluated images may have been used in training, or if that is not known.
        flow: None if it was not reported.
        patient_ids: which of the hospital's images have a patient ID. Only with all is the split by patient.
        people: the patients with a prediction in `counts`, each counted once. If None, `flow` counts
            patient-label pairs too.
        ood_need: the detector's threshold that the hospital needs; see `datavector.release.ood_threshold`.
    """

    counts: EvaluationResults
    subgroups: Mapping[Subgroup, ScoreHistograms] = field(default_factory=dict)
    about: Mapping[str, str] = field(default_factory=dict)
    untouched: bool = True
    flow: PatientFlow | None = None
    patient_ids: PatientIds = PatientIds.UNKNOWN
    people: int | None = None
    baseline: Baseline | None = None
    ood_need: float | None = None

    @property
    def allows_baseline(self) -> bool:
        """Whether the results are of enough patients, on whom the hospital has never trained."""
        return self.untouched and (self.people or 0) >= MIN_BASELINE_PATIENTS


@dataclass(frozen=True, eq=False)
class PatientIndex:
    """Maps labelled images to patient entries: one entry per (patient, label).

    Attributes:
        images: the image index of every known label, shape (known labels,).
        entry_indices: the entry index of every known label, shape (known labels,).
        labels: the class of every entry, shape (entries,).
        is_multilabel: True for multi-label data, where a patient has an entry per labelled finding.
    """

    images: NDArray[np.int64]
    entry_indices: NDArray[np.int64]
    labels: NDArray[np.int64]
    is_multilabel: bool

    @classmethod
    def from_labels(cls, labels: ArrayLike, patients: Sequence[str] = ()) -> PatientIndex:
        """Group labelled images by patient and label.

        Args:
            labels: class indices, shape (images,), or (images, findings) for multi-label data.
            patients: the patient ID of each image, "" if unknown; empty if no IDs are known.
        """
        images, truth = known_labels(labels)
        index_by_key = dict[object, int]()
        patient_ids = [patients[image] for image in images] if patients else [""] * len(truth)
        keys: list[object] = []
        for position, (name, label) in enumerate(zip(patient_ids, truth, strict=True)):
            keys.append((name, label) if name else position)  # without an ID, every label is its own entry
        entry_indices = np.array([index_by_key.setdefault(key, len(index_by_key)) for key in keys], dtype=np.int64)
        entry_labels = np.zeros(len(index_by_key), dtype=np.int64)
        entry_labels[entry_indices] = truth
        return cls(images, entry_indices, entry_labels, np.ndim(labels) == 2)

    def reportable_classes(self, num_classes: int, min_patients: int) -> NDArray[np.bool_]:
        """Return a mask of the classes with enough patients to report, shape (classes,).

        A finding needs enough negatives and enough positives.
        """
        return self.complete_pairs(np.bincount(self.labels, minlength=num_classes) >= min_patients)

    def complete_pairs(self, class_mask: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Restrict a class mask to the findings whose negative and positive class are both in it, if multi-label."""
        return np.repeat(class_mask.reshape(-1, 2).all(axis=1), 2) if self.is_multilabel else class_mask

    def mean(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        """Average per-image `values`, shape (images, columns), over the images of each entry."""
        sums = np.zeros((len(self.labels), values.shape[1]))
        np.add.at(sums, self.entry_indices, values[self.images])
        return sums / np.bincount(self.entry_indices, minlength=len(self.labels))[:, None]

    def add_noise(
        self, scores: NDArray[np.float64], noise: ScoreNoise, is_reportable: NDArray[np.bool_], softmax_size: int
    ) -> NDArray[np.float64]:
        """Add noise to the entries' scores, class by class. The suppressed classes form one group."""
        groups = np.where(is_reportable[self.labels], self.labels, len(is_reportable))
        return noise.for_patients(self.images, self.entry_indices).apply(scores, groups, softmax_size)


def softmax(logits: ArrayLike, softmax_size: int) -> NDArray[np.float64]:
    """Apply softmax to each group of `softmax_size` consecutive columns of logits, shape (images, classes)."""
    values = np.asarray(logits, dtype=np.float64)
    odds = values.reshape(-1, softmax_size)
    odds = np.exp(odds - odds.max(axis=1, keepdims=True))
    return np.asarray(odds / odds.sum(axis=1, keepdims=True)).reshape(values.shape)


def evaluate_logits(
    labels: ArrayLike,
    logits: ArrayLike,
    patients: Sequence[str] = (),
    *,
    min_patients: int = 1,
    is_ood: NDArray[np.bool_] | None = None,
    noise: ScoreNoise | None = None,
) -> EvaluationResults:
    """Compute patient-level evaluation results from per-image logits.

    Args:
        labels: class indices, shape (images,), or (images, findings) for multi-label data.
        logits: shape (images, classes).
        patients: the patient ID of each image, "" if unknown.
        min_patients: classes with fewer patients are suppressed. Their patients are pooled if they reach this number
            together.
        is_ood: a mask of out-of-distribution images. Clients must not use their predictions, so they are excluded.
        noise: for results that leave a hospital. It is added to the scores in the histograms, and the reliability
            diagram then has groups of patients. The confusion matrix stays exact.
    """
    full_index = PatientIndex.from_labels(labels, patients)
    softmax_size = _softmax_size(labels, logits)
    is_reportable = full_index.reportable_classes(np.shape(logits)[1], min_patients)
    index = full_index if is_ood is None else PatientIndex.from_labels(mask_ood_labels(labels, is_ood), patients)
    probabilities = index.mean(softmax(logits, softmax_size))
    is_reported = is_reportable[index.labels]
    scores = index.add_noise(probabilities, noise, is_reportable, softmax_size) if noise else probabilities
    reliability_group = RELIABILITY_GROUP_PATIENTS if noise else 1
    truth = index.labels[is_reported]
    reported_probabilities = probabilities[is_reported]
    group_classes = competing_classes(truth, softmax_size)
    group_probabilities = np.take_along_axis(reported_probabilities, group_classes, axis=1)
    group_labels = truth % softmax_size
    predictions = group_classes[np.arange(len(truth)), group_probabilities.argmax(axis=1)]
    ood_patients = None
    if is_ood is not None:
        all_patients = np.bincount(full_index.labels, minlength=len(is_reportable))
        in_distribution = np.bincount(index.labels, minlength=len(is_reportable))
        ood_patients = np.where(is_reportable, all_patients - in_distribution, 0)
    results = EvaluationResults(
        confusion_matrix(truth, predictions, reported_probabilities.shape[1]),
        reliability_bins(group_labels, group_probabilities, reliability_group),
        score_histograms(truth, scores[is_reported], softmax_size),
        index.is_multilabel,
        ood_patients=ood_patients,
    )
    if index.is_multilabel or (~is_reported).sum() < max(min_patients, 1):
        return results
    rare_labels = index.labels[~is_reported]
    rare_classes = RareClassCounts(
        np.bincount(probabilities[~is_reported].argmax(axis=1), minlength=len(is_reportable)) * is_reportable,
        reliability_bins(rare_labels, probabilities[~is_reported], reliability_group),
        score_histograms(rare_labels, scores[~is_reported], softmax_size).sum(axis=1) * is_reportable[:, None],
    )
    return add_rare_classes(results, rare_classes)


def mask_ood_labels(labels: ArrayLike, is_ood: NDArray[np.bool_]) -> Labels:
    """Return the labels with those of out-of-distribution images set to UNKNOWN."""
    indices = np.asarray(labels, dtype=np.int64)
    return np.where(is_ood if indices.ndim == 1 else is_ood[:, None], UNKNOWN, indices)


def add_rare_classes(counts: EvaluationResults, rest: RareClassCounts) -> EvaluationResults:
    """Add the pooled patients of suppressed classes to evaluation results."""
    return replace(
        counts, bins=counts.bins + rest.bins, scores=_add_negatives(counts.scores, rest.scores), rare_classes=rest
    )


def remove_rare_classes(counts: EvaluationResults) -> EvaluationResults:
    """Remove the pooled patients of suppressed classes from evaluation results."""
    if counts.rare_classes is None:
        return counts
    scores = _add_negatives(counts.scores, -counts.rare_classes.scores)
    return replace(counts, bins=counts.bins - counts.rare_classes.bins, scores=scores, rare_classes=None)


def _add_negatives(scores: ScoreHistograms | None, negatives: NDArray[np.int64]) -> ScoreHistograms:
    """Add `negatives`, shape (classes, SCORE_BINS), to the negative side of each class's histogram."""
    assert scores is not None  # noqa: S101  only agents that count patients report rare classes
    return scores + np.stack([negatives, np.zeros_like(negatives)], axis=1)


def count_patients(labels: ArrayLike, patients: Sequence[str] = ()) -> int:
    """Count the people with a known label. An image without a patient ID counts as one."""
    images, _ = known_labels(labels)
    return len({(patients[image] if patients else "") or image for image in images.tolist()})


def _softmax_size(labels: ArrayLike, logits: ArrayLike) -> int:
    """Return the number of classes that share one softmax, from the shapes of labels and logits."""
    return int(np.shape(logits)[1] // math.prod(np.shape(labels)[1:]))


def evaluate_subgroups(
    labels: ArrayLike,
    logits: ArrayLike,
    patients: Sequence[str],
    traits: Sequence[Mapping[str, str]],
    min_patients: int,
    noise: ScoreNoise | None = None,
) -> dict[Subgroup, ScoreHistograms]:
    """Compute patient-level score histograms for each subgroup.

    If any subgroup of an attribute has too few patients of a class, that class is suppressed in all subgroups of the
    attribute. Otherwise subtracting the other subgroups from the total would reveal those patients.

    Args:
        traits: the patient attributes of each image, such as {"sex": "female"}.
        min_patients: the smallest number of patients that may be reported.
        noise: as for `evaluate_logits`, with whose histograms these then agree.
    """
    index = PatientIndex.from_labels(labels, patients)
    classes = np.shape(logits)[1]
    softmax_size = _softmax_size(labels, logits)
    probabilities = index.mean(softmax(logits, softmax_size))
    if noise:
        noise = noise.for_patients(index.images, index.entry_indices)
        probabilities = noise.apply(probabilities, index.labels, softmax_size)
    is_reportable = index.reportable_classes(classes, min_patients)
    # A patient's attributes are taken from the first image of each entry.
    first_images = index.images[np.unique(index.entry_indices, return_index=True)[1]]
    histograms = dict[Subgroup, ScoreHistograms]()
    for trait in dict.fromkeys(name for image_traits in traits for name in image_traits):
        values = np.array([traits[image].get(trait, "") for image in first_images])
        members_by_value = {value: values == value for value in sorted(set(values.tolist()))}
        tables = [np.bincount(index.labels[is_member], minlength=classes) for is_member in members_by_value.values()]
        is_large_enough = np.all([(table == 0) | (table >= min_patients) for table in tables], axis=0)
        is_reported = (index.complete_pairs(is_large_enough) & is_reportable)[index.labels]
        for value, is_member in members_by_value.items():
            if value and (is_member & is_reported).any():
                histograms[trait, value] = score_histograms(
                    index.labels[is_member & is_reported], probabilities[is_member & is_reported], softmax_size
                )
    return histograms


def sum_results(counts: Sequence[EvaluationResults]) -> EvaluationResults:
    """Sum the results of several hospitals. Optional parts are summed over the hospitals that report them."""
    scores = [result.scores for result in counts if result.scores is not None]
    rare_counts = [vars(result.rare_classes) for result in counts if result.rare_classes]
    ood_patients = [result.ood_patients for result in counts if result.ood_patients is not None]
    rare_classes = None
    if rare_counts:
        rare_classes = RareClassCounts(
            **{name: _sum_arrays([fields[name] for fields in rare_counts]) for name in rare_counts[0]}
        )
    return EvaluationResults(
        _sum_arrays([result.confusion for result in counts]),
        _sum_arrays([result.bins for result in counts]),
        _sum_arrays(scores) if scores else None,
        counts[0].is_multilabel,
        rare_classes,
        _sum_arrays(ood_patients) if ood_patients else None,
    )


def _sum_arrays(arrays: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Sum arrays of one shape. `np.sum` would first copy them all into one."""
    return sum(arrays, np.zeros_like(arrays[0]))


def capped_total(tables: Sequence[NDArray[np.int64] | ScoreHistograms], patients: Sequence[int]) -> NDArray[np.float64]:
    """Sum hospitals' tables, scaled so that no hospital dominates.

    A hospital counts as at most as many patients as all others together, or UNCAPPED_PATIENTS if that is more.

    Args:
        tables: confusion matrices or histograms, all of one shape.
        patients: the number of patients of each hospital.
    """
    weights = np.maximum(cap_sample_counts(patients), np.minimum(patients, UNCAPPED_PATIENTS)) / np.maximum(patients, 1)
    total = np.zeros(tables[0].shape)
    for weight, table in zip(weights, tables, strict=True):  # stacked, many large tables would take gigabytes
        total += weight * table
    return total


def capped_strata(hospitals: ScoreHistograms) -> StratifiedScores:
    """Stratify a class's histograms, shape (hospitals, 2, SCORE_BINS), so that no hospital dominates its AUROC.

    This is the rule of `capped_total`, applied to the pairs of a negative and a positive. Pairs grow with the square of
    a hospital's size, so a hospital with half of the patients could have nearly all pairs.
    """
    histograms, shares = StratifiedScores.from_histograms(hospitals)
    uncapped_shares = shares * np.minimum(UNCAPPED_PATIENTS / histograms.sum(axis=(1, 2)), 1) ** 2
    capped = np.maximum(cap_sample_counts(shares), uncapped_shares)
    return StratifiedScores(histograms, capped / capped.sum())
