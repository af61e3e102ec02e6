"""All that a personalised model chooses on the hospital's test split: its scores, its detector and its thresholds."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import ACCURACY, AUROC
from datavector.evaluation.contradictions import describe_contradiction, find_contradicted_classes
from datavector.evaluation.gain import Gain, Outcome
from datavector.evaluation.patient_counts import PatientIndex, count_patients, evaluate_logits, mask_ood_labels, softmax
from datavector.evaluation.roc import MIN_PATIENTS, score_histograms
from datavector.evaluation.samples import Samples
from datavector.evaluation.table import evaluate
from datavector.labels import MIN_TRAINING_IMAGES, UNKNOWN, Classes, Labels, has_competing_classes
from datavector.personalisation.thresholds import Threshold, choose_thresholds, keep_thresholds, scale_thresholds
from datavector.release.personalised import log_factors

Mask = NDArray[np.bool_]

MASKED_LOGIT = np.float32(-1e9)  # for a class that a model must not predict
METHOD_VERSION = 4  # raising it makes a fit due at every hospital, and gives each model a new version
# A release takes all classes for equally common, but one that the hospital has not trained is rare there.
UNTRAINED_ODDS_FACTOR = 0.3
# A local detector may abstain on more patients than the release's: on this share of them, or else on this many.
MAX_EXTRA_ABSTENTIONS = 0.1
TOLERATED_ABSTENTIONS = 1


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
        release_thresholds: by class and name. None while they are not known, as when an agent first evaluates it.
        release_abstains, local_abstains: per sample, whether each detector abstains; None if it does not exist.
        suppressed: the classes that the release never predicts.
    """

    classes: Classes
    labels: Labels
    patients: Sequence[str]
    release_logits: FloatArray
    own_logits: FloatArray | None
    is_trained: Mask
    release_thresholds: Mapping[str, Mapping[str, float]] | None = field(default_factory=dict)
    release_abstains: Mask | None = None
    local_abstains: Mask | None = None
    suppressed: Collection[str] = ()

    @property
    def own_classes(self) -> Mask:
        """Per class, whether the own model may predict it. Without announced counts, it may predict all."""
        return self.is_trained if self.is_trained.any() else np.ones_like(self.is_trained)

    @property
    def is_averaged(self) -> Mask:
        """Per class, whether both models have learnt it, so that it can get the mean of their logits."""
        is_shared = self.is_trained & [label not in self.suppressed for label in self.classes]
        return np.asarray(is_shared & has_competing_classes(is_shared, self.classes.softmax_size))

    def can_be_positive(self, label: str) -> bool:
        """Whether the release has `specificity90` for a class. While that is not known, it is expected to get one."""
        if label in self.suppressed:
            return False
        if self.release_thresholds is None:
            return True
        return "specificity90" in keep_thresholds(self.release_thresholds.get(label, {}))

    def subset(self, mask: Mask) -> HeldOut:
        return replace(
            self,
            labels=self.labels[mask],
            patients=[*compress(self.patients, mask)],
            release_logits=self.release_logits[mask],
            own_logits=None if self.own_logits is None else self.own_logits[mask],
            release_abstains=None if self.release_abstains is None else self.release_abstains[mask],
            local_abstains=None if self.local_abstains is None else self.local_abstains[mask],
        )

    def labels_without(self, abstained: Mask | None) -> Labels:
        return self.labels if abstained is None else mask_ood_labels(self.labels, abstained)

    def why_unusable(self) -> str:
        """Say why no model may be personalised on these patients; "" if one may."""
        if count_patients(self.labels, self.patients) < MIN_PATIENTS:
            return f"the test split has fewer than {MIN_PATIENTS} patients"
        return f"on the test split, {self.contradiction}" if self.contradiction else ""

    @cached_property
    def contradiction(self) -> str:
        """Where the release is clearly worse than chance, on the samples that it accepts or on all; "" if nowhere."""
        return self._describe_contradiction(self.release_abstains) or self._describe_contradiction(abstained=None)

    def _describe_contradiction(self, abstained: Mask | None) -> str:
        """Say on which classes the release is clearly worse than chance, without these samples; "" if on none."""
        results = evaluate_logits(self.labels, self.release_logits, self.patients, is_ood=abstained)
        contradicted = find_contradicted_classes(results)
        return describe_contradiction(contradicted, self.classes.output_names) if contradicted else ""


@dataclass(frozen=True)
class Choice:
    """A personalised model, apart from its weights.

    Attributes:
        odds_factors: by class, for those that count less.
        thresholds: by class and name. Classes without any are omitted.
    """

    scores: ScoreSource
    has_local_detector: bool
    odds_factors: Mapping[str, float] = field(default_factory=dict)
    thresholds: Mapping[str, Mapping[str, Threshold]] = field(default_factory=dict)

    @classmethod
    def fit(cls, test: HeldOut) -> Choice:
        choice = cls(choose_scores(test), prefers_local_detector(test))
        return replace(choice, odds_factors=_choose_odds_factors(test, choice)).with_thresholds_from(test)

    def with_thresholds_from(self, test: HeldOut) -> Choice:
        return replace(self, thresholds=_choose_all_thresholds(test, self))

    @property
    def threshold_values(self) -> dict[str, dict[str, float]]:
        return {
            label: {name: threshold.value for name, threshold in thresholds.items()}
            for label, thresholds in self.thresholds.items()
        }

    def logits(self, test: HeldOut) -> FloatArray:
        if self.scores is not ScoreSource.MEAN:
            return test.release_logits
        return mean_logits(test) + np.array(log_factors(self.odds_factors, test.classes), dtype=np.float32)

    def abstains(self, test: HeldOut) -> Mask | None:
        return test.local_abstains if self.has_local_detector else test.release_abstains


def find_trained_classes(classes: Classes, class_counts: Sequence[int]) -> Mask:
    """Return the classes that a vector with these announced counts has learnt."""
    if not class_counts:
        return np.zeros(len(classes), dtype=np.bool_)
    is_trained = np.array(class_counts) >= MIN_TRAINING_IMAGES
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
        before, after = (np.logaddexp.reduce(logits[:, test.is_averaged], axis=1) for logits in (release, mean))
        mean += np.expand_dims(before - after, axis=1)
    return np.where(test.is_averaged, mean, release)


def choose_scores(test: HeldOut) -> ScoreSource:
    if not test.is_averaged.any():
        return ScoreSource.NO_NETWORK
    if test.classes.is_case_level:
        return ScoreSource.CASE_LEVEL
    if test.own_logits is None:
        return ScoreSource.TOO_LARGE
    samples = Samples(test.classes, test.labels, test.patients, shared=test.is_averaged)
    logits = {"mean": mean_logits(test), "release": test.release_logits}
    table = evaluate(samples, logits, [("mean", "release")], (ACCURACY, AUROC))
    is_worse = Gain.read(table, "mean", "release").outcome is Outcome.WORSE
    return ScoreSource.MEAN_IS_WORSE if is_worse else ScoreSource.MEAN


def _choose_odds_factors(test: HeldOut, choice: Choice) -> dict[str, float]:
    """Let the classes that the hospital has not trained count less, but only those that a decision can still find."""
    makes_decisions = choice.abstains(test) is not None
    # Findings do not compete for the top class, so a multi-label model would gain nothing.
    if choice.scores is not ScoreSource.MEAN or test.classes.is_multilabel or not makes_decisions:
        return {}
    untrained = compress(test.classes, ~test.is_trained)
    return {label: UNTRAINED_ODDS_FACTOR for label in untrained if test.can_be_positive(label)}


def prefers_local_detector(test: HeldOut) -> bool:
    """Whether the local detector abstains on few more test patients than the release's, in total and in each class.

    Abstentions are likeliest in a class that the hospital lacks, which is too rare to show in the total. A patient
    counts as the fraction of their samples on which the detector abstains.
    """
    if test.local_abstains is None:
        return False
    extra = test.local_abstains.astype(float) - (0 if test.release_abstains is None else test.release_abstains)
    as_one_class = np.zeros(len(extra), dtype=np.int64)
    for labels in (as_one_class, test.labels):
        entries = PatientIndex.from_labels(labels, test.patients)
        abstained = np.bincount(entries.labels, entries.mean(extra[:, None])[:, 0])
        if (abstained > np.maximum(MAX_EXTRA_ABSTENTIONS * np.bincount(entries.labels), TOLERATED_ABSTENTIONS)).any():
            return False
    return True


def find_unchecked_classes(test: HeldOut) -> list[str]:
    """List the classes with so few test patients that a local detector could abstain on them all, and still pass."""
    patients = np.bincount(PatientIndex.from_labels(test.labels, test.patients).labels, minlength=len(test.classes))
    return [*compress(test.classes.output_names, patients[test.classes.output_slice] <= TOLERATED_ABSTENTIONS)]


def _choose_all_thresholds(test: HeldOut, choice: Choice) -> dict[str, dict[str, Threshold]]:
    size = test.classes.softmax_size
    abstained = choice.abstains(test)
    probabilities = softmax(choice.logits(test), size)
    entries = PatientIndex.from_labels(test.labels_without(abstained), test.patients)
    histograms = score_histograms(entries.labels, entries.mean(probabilities), size)
    if test.classes.is_multilabel:  # one entry for each patient, whichever findings are labelled
        is_ood = np.zeros(len(test.labels), dtype=np.bool_) if abstained is None else abstained
        entries = PatientIndex.from_labels(np.where(is_ood, UNKNOWN, 0), test.patients)
    scores = entries.mean(probabilities)
    release_scores = entries.mean(softmax(test.release_logits, size))
    by_label = {}
    for index, label in [*enumerate(test.classes)][test.classes.output_slice]:
        release = (test.release_thresholds or {}).get(label)
        if not release:  # then the release rules nobody out, and may never predict the class
            continue
        if test.is_averaged[index] or choice.scores is ScoreSource.NO_NETWORK:
            by_label[label] = choose_thresholds(histograms[index], scores[:, index], release_scores[:, index], release)
        elif label in choice.odds_factors:
            by_label[label] = scale_thresholds(release, choice.odds_factors[label])
        else:
            by_label[label] = keep_thresholds(release)
    return by_label
