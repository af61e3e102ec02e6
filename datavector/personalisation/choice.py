"""All that a personalised model chooses on the hospital's test split: its scores, its detector and its thresholds."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.contradictions import describe_contradiction, find_contradicted_classes
from datavector.evaluation.paired import PairedTest
from datavector.evaluation.patient_counts import PatientIndex, count_patients, evaluate_logits, mask_ood_labels, softmax
from datavector.evaluation.roc import MIN_PATIENTS, score_histograms
from datavector.labels import MIN_TRAINING_IMAGES, UNKNOWN, Classes, Labels, has_competing_classes
from datavector.personalisation.thresholds import Threshold, choose_thresholds, keep_thresholds

Mask = NDArray[np.bool_]

MASKED_LOGIT = np.float32(-1e9)  # for a class that a model must not predict
MAX_EXTRA_REFUSALS = 0.1  # the share of the test split that a local detector may refuse beyond the release's


class ScoreSource(StrEnum):
    """Which scores a personalised model gives, in the report's words."""

    MEAN = "the mean of the logits of the release and of your own model"
    MEAN_IS_WORSE = "the release's, as the mean with your own model is clearly worse on the test split"
    NO_NETWORK = "the release's, as this hospital has no network of a delivered vector"
    CASE_LEVEL = "the release's, as it is a case-level model"
    TOO_LARGE = "the release's, as two networks exceed ONNX's limit of 2 GiB"


@dataclass(frozen=True, eq=False)
class HeldOut:
    """The outputs of the models on a hospital's test split. Logits have the shape (samples, classes).

    Attributes:
        patients: the ID of each sample; "" if unknown.
        own_logits: of the hospital's own model; None if it is not to be used.
        is_trained: per class, whether that model has learnt it; all False without one.
        release_thresholds: by class and name.
        release_refuses, local_refuses: per sample, what each detector does; None if there is no such detector.
    """

    classes: Classes
    labels: Labels
    patients: Sequence[str]
    release_logits: FloatArray
    own_logits: FloatArray | None
    is_trained: Mask
    release_thresholds: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    release_refuses: Mask | None = None
    local_refuses: Mask | None = None

    def subset(self, mask: Mask) -> HeldOut:
        return replace(
            self,
            labels=self.labels[mask],
            patients=[*compress(self.patients, mask)],
            release_logits=self.release_logits[mask],
            own_logits=None if self.own_logits is None else self.own_logits[mask],
            release_refuses=None if self.release_refuses is None else self.release_refuses[mask],
            local_refuses=None if self.local_refuses is None else self.local_refuses[mask],
        )

    def labels_without(self, refused: Mask | None) -> Labels:
        return self.labels if refused is None else mask_ood_labels(self.labels, refused)

    def why_unusable(self) -> str:
        """Say why no model may be personalised on these patients; "" if one may."""
        if count_patients(self.labels, self.patients) < MIN_PATIENTS:
            return f"the test split has fewer than {MIN_PATIENTS} patients"
        if contradicted := find_contradicted_classes(evaluate_logits(self.labels, self.release_logits, self.patients)):
            return f"on the test split, {describe_contradiction(contradicted, self.classes.output_names)}"
        return ""


@dataclass(frozen=True)
class Choice:
    """A personalised model, apart from its weights.

    Attributes:
        thresholds: by class and name. Classes without any are omitted.
    """

    scores: ScoreSource
    has_local_detector: bool
    thresholds: Mapping[str, Mapping[str, Threshold]] = field(default_factory=dict)

    @classmethod
    def fit(cls, test: HeldOut) -> Choice:
        choice = cls(choose_scores(test), _prefers_local_detector(test))
        return replace(choice, thresholds=_choose_all_thresholds(test, choice))

    @property
    def threshold_values(self) -> dict[str, dict[str, float]]:
        return {
            label: {name: threshold.value for name, threshold in thresholds.items()}
            for label, thresholds in self.thresholds.items()
        }

    def logits(self, test: HeldOut) -> FloatArray:
        return mean_logits(test) if self.scores is ScoreSource.MEAN else test.release_logits

    def refuses(self, test: HeldOut) -> Mask | None:
        return test.local_refuses if self.has_local_detector else test.release_refuses


def find_trained_classes(classes: Classes, class_counts: Sequence[int], suppressed: Collection[str] = ()) -> Mask:
    """Return the classes that a vector with these announced counts has learnt, without those that the release lacks."""
    if not class_counts:
        return np.zeros(len(classes), dtype=np.bool_)
    is_trained = (np.array(class_counts) >= MIN_TRAINING_IMAGES) & [label not in suppressed for label in classes]
    return np.asarray(is_trained & has_competing_classes(is_trained, classes.softmax_size))


def mean_logits(test: HeldOut) -> FloatArray:
    """Average the two models' logits of the trained classes. The others keep the release's probabilities.

    For that, the means are shifted so that the trained classes together keep theirs. A plain mean would forget the
    classes that the hospital lacks. `datavector.release.graph.ensemble` has the same in ONNX.
    """
    release = test.release_logits
    if test.own_logits is None:
        return release
    mean = (release + test.own_logits) / 2
    if not test.classes.is_multilabel:
        before, after = (np.logaddexp.reduce(logits[:, test.is_trained], axis=1) for logits in (release, mean))
        mean += (before - after)[:, None]
    return np.where(test.is_trained, mean, release)


def choose_scores(test: HeldOut) -> ScoreSource:
    if not test.is_trained.any():
        return ScoreSource.NO_NETWORK
    if test.classes.is_case_level:
        return ScoreSource.CASE_LEVEL
    if test.own_logits is None:
        return ScoreSource.TOO_LARGE
    paired = PairedTest(test.classes, test.labels, test.patients, test.is_trained)
    is_worse = paired.gain(mean_logits(test), test.release_logits).is_clearly_worse
    return ScoreSource.MEAN_IS_WORSE if is_worse else ScoreSource.MEAN


def _prefers_local_detector(test: HeldOut) -> bool:
    if test.local_refuses is None:
        return False
    release_share = 0 if test.release_refuses is None else test.release_refuses.mean()
    return bool(test.local_refuses.mean() <= release_share + MAX_EXTRA_REFUSALS)


def _choose_all_thresholds(test: HeldOut, choice: Choice) -> dict[str, dict[str, Threshold]]:
    size = test.classes.softmax_size
    refused = choice.refuses(test)
    probabilities = softmax(choice.logits(test), size)
    entries = PatientIndex.from_labels(test.labels_without(refused), test.patients)
    histograms = score_histograms(entries.labels, entries.mean(probabilities), size)
    if test.classes.is_multilabel:  # one entry for each patient, whichever findings are labelled
        is_refused = np.zeros(len(test.labels), dtype=np.bool_) if refused is None else refused
        entries = PatientIndex.from_labels(np.where(is_refused, UNKNOWN, 0), test.patients)
    scores = entries.mean(probabilities)
    release_scores = entries.mean(softmax(test.release_logits, size))
    by_label = {}
    for index, label in [*enumerate(test.classes)][test.classes.output_slice]:
        release = test.release_thresholds.get(label)
        if not release:  # then the release rules nobody out, and may never predict the class
            continue
        if test.is_trained[index] or choice.scores is ScoreSource.NO_NETWORK:
            by_label[label] = choose_thresholds(histograms[index], scores[:, index], release_scores[:, index], release)
        else:
            by_label[label] = keep_thresholds(release)
    return by_label
