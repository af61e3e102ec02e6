"""Prevalence-adjusted accuracy on the hospital's patients, and paired comparisons of the release with the own model.

The models assume a uniform class prior. Adding half the log of the hospital's class counts to their logits adjusts them
to the hospital; `Prevalence.weights` explains why only half.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.patient_counts import PatientIndex, softmax
from datavector.inference.prevalence import Prevalence
from datavector.labels import Classes, Labels, competing_classes
from datavector.personalisation.overview import OWN_MODEL, RELEASE
from datavector.release.personalised import log_factors

BASE = "the base model"  # its name in reports

Gain = tuple[float, float]
"""The release's advantage over the own model, and the half-width of its 95% confidence interval."""


@dataclass(frozen=True, eq=False)
class AdjustedAccuracy:
    """Which patient-level predictions are correct, without and with prevalence adjustment.

    A sample is a patient, or for multi-label models one labelled finding of a patient. Patients for whom the release
    abstains, because their images are out of distribution, are left out.

    Attributes:
        labels: the class of each sample.
        is_compared: per sample, False for findings that the own model was not trained on.
        is_correct: by model name, shape (2, samples): row 0 is unadjusted, row 1 prevalence-adjusted.
    """

    classes: Classes
    labels: NDArray[np.int64]
    is_compared: NDArray[np.bool_]
    is_correct: Mapping[str, NDArray[np.bool_]]

    @classmethod
    def compute(
        cls,
        labels: Labels,
        patient_ids: Sequence[str],
        classes: Classes,
        logits: Mapping[str, FloatArray],
        prevalence: Prevalence,
        is_trained: NDArray[np.bool_],
        odds_factors: Mapping[str, float],
    ) -> AdjustedAccuracy:
        """Score the models' predictions.

        Args:
            labels: per image; unknown where the release abstains.
            patient_ids: per image.
            logits: by model name.
            prevalence: class counts of all the hospital's patients, including the evaluated ones.
            is_trained: per class, whether the own model was trained on it.
            odds_factors: those of the evaluated model, which the adjustment divides out.
        """
        patients = PatientIndex.from_labels(labels, patient_ids)
        # Leave-one-out: an image's own label is not counted in its prior, since it would leak into its prediction.
        log_prior = np.log(prevalence.weights(classes, leave_out=labels))
        # For a single-label model, every sample is compared.
        is_compared = (is_trained | (not classes.is_multilabel))[patients.labels]

        def score(image_logits: NDArray[np.floating]) -> NDArray[np.bool_]:
            probabilities = patients.mean(softmax(image_logits, classes.softmax_size))
            predictions, _ = most_probable(patients.labels, probabilities, classes.softmax_size)
            return np.asarray(predictions == patients.labels)

        adjusted = {name: values + log_prior for name, values in logits.items()}
        adjusted[RELEASE] -= log_factors(odds_factors, classes)
        is_correct = {name: np.stack([score(logits[name]), score(adjusted[name])]) for name in logits}
        return cls(classes, patients.labels, is_compared, is_correct)

    def true_positives(self) -> NDArray[np.int64]:
        """Count the prevalence-adjusted release's true positives, shape (classes,)."""
        return np.bincount(self.labels[self.is_correct[RELEASE][1]], minlength=len(self.classes))

    def rows(self) -> list[tuple[str, int, int]]:
        """Return each model's name and its numbers of correct predictions, unadjusted and adjusted."""
        counts = {name: mask[:, self.is_compared].sum(axis=1).tolist() for name, mask in self.is_correct.items()}
        return [(name, unadjusted, adjusted) for name, (unadjusted, adjusted) in counts.items()]

    def gain(self) -> Gain | None:
        """Compute the release's gain in prevalence-adjusted accuracy over the own model; None without that."""
        if OWN_MODEL not in self.is_correct:
            return None
        if not self.is_compared.any():
            return 0.0, 1.0  # no difference, with the widest possible margin
        differences = self.is_correct[RELEASE][1].astype(float) - self.is_correct[OWN_MODEL][1]
        findings = self.labels[self.is_compared] // self.classes.softmax_size  # all 0 for a single-label model
        return paired_difference(differences[self.is_compared], findings, 1)

    def sentences(self) -> list[str]:
        gain = self.gain()
        return [f"{describe_gain(gain, 'adjusted accuracy')}."] if gain else []


def most_probable(
    labels: NDArray[np.int64], probabilities: NDArray[np.float64], softmax_size: int
) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return, for each label, the argmax class within that label's softmax group, and its probability."""
    candidates = competing_classes(labels, softmax_size)
    candidate_probabilities = np.take_along_axis(probabilities, candidates, axis=1)
    predictions = candidates[np.arange(len(labels)), candidate_probabilities.argmax(axis=1)]
    return predictions, candidate_probabilities.max(axis=1)


def paired_difference(differences: NDArray[np.float64], strata: NDArray[np.int64], block_size: int) -> Gain:
    """Macro-average paired differences over strata, with a conservative 95% confidence interval.

    Args:
        differences: per sample, the difference between two models.
        strata: per sample, its class or finding. All strata have the same weight.
        block_size: the number of consecutive strata that form a block. Within a block, strata share no patients, so
            their variances add. Blocks may share patients, so their standard errors add, which is the worst case.

    Returns:
        The mean difference, and the half-width of its confidence interval.
    """
    by_stratum = [differences[strata == stratum] for stratum in np.unique(strata)]
    # The added 1 / (n + 1) keeps a small stratum from having zero variance.
    variances = [(values.var() + 1 / (len(values) + 1)) / (len(values) + 1) for values in by_stratum]
    block_variances = np.reshape(variances, (-1, min(block_size, len(variances)))).sum(axis=1)
    mean = float(np.mean([values.mean() for values in by_stratum]))
    margin = float(1.96 * np.sqrt(block_variances).sum() / len(by_stratum))
    return mean, margin


def interval(gain: Gain) -> tuple[float, float, float]:
    """Return a gain with the ends of its confidence interval."""
    difference, margin = gain
    return difference, max(difference - margin, -1), min(difference + margin, 1)


def describe_gain(gain: Gain, metric: str) -> str:
    """Say whether the release or the own model is better, in a sentence without a full stop."""
    difference, margin = gain
    if abs(difference) <= margin:
        winner = f"These results do not show whether {RELEASE} or {OWN_MODEL} is better"
    else:
        winner = f"{RELEASE.capitalize()} is {'better' if difference > 0 else 'WORSE'} than {OWN_MODEL}"
    points, low, high = (100 * value for value in interval(gain))
    return f"{winner} ({points:+.1f} points of {metric}, from {low:+.1f} to {high:+.1f})"
