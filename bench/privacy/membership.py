"""The candidates of a membership inference attack on a hospital, and how an attack's scores are judged."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from datavector.data import DecodedImages
from datavector.evaluation.bootstrap import auroc
from datavector.evaluation.roc import Estimate
from datavector.labels import Labels
from datavector_trials.simulation.inputs.deal import patient_id

RESAMPLES = 300
FALSE_POSITIVE_RATE = 0.01

Array = NDArray[np.float64]


@dataclass(frozen=True)
class Candidates:
    """The images that an attacker tests: first a hospital's training images, then others from the same source.

    Attributes:
        members: how many of them are the hospital's.
    """

    images: DecodedImages
    members: int

    @property
    def labels(self) -> Labels:
        return np.asarray(self.images.labels.numpy())

    @property
    def is_member(self) -> NDArray[np.bool_]:
        return np.arange(len(self.images)) < self.members

    @property
    def patients(self) -> NDArray[np.intp]:
        """The number of each image's patient."""
        return np.unique([*map(patient_id, self.images.records)], return_inverse=True)[1]

    def by_patient(self, scores: Array) -> Array:
        """Give each image the combined score of its patient's images."""
        patients = self.patients
        return np.asarray((np.bincount(patients, scores) / np.sqrt(np.bincount(patients)))[patients])

    def aurocs(self, scores: Array) -> Array:
        """Return the `stratified_auroc`, and then that of resamples of the patients, the same ones in each call."""
        patients = self.patients
        draws = np.random.default_rng(0).poisson(size=(RESAMPLES, patients.max() + 1))
        weights = np.vstack([np.ones(len(scores)), draws[:, patients]])
        return stratified_auroc(scores, self.is_member, self.labels, weights)

    def strongest(self, alternatives: Sequence[Array]) -> Array:
        """Return the scores with the highest AUROC."""
        return max(alternatives, key=lambda scores: self.aurocs(scores)[0])

    def true_positive_rate(self, scores: Array) -> float:
        """Return the share of the members that are found with at most FALSE_POSITIVE_RATE of the others."""
        standardised = standardise(scores, self.labels)
        threshold = np.quantile(standardised[~self.is_member], 1 - FALSE_POSITIVE_RATE, method="higher")
        return float(np.mean(standardised[self.is_member] > threshold))


def estimate(resampled: Array) -> Estimate:
    """Return the first value, with the 95% interval of the others."""
    return Estimate(resampled[0], *np.nanpercentile(resampled[1:], (2.5, 97.5)))


def standardise(scores: Array, labels: Labels) -> Array:
    """Give the scores of each class a mean of 0 and a variance of 1, so that one threshold suits all classes."""
    standardised = np.zeros(len(scores))
    for label in np.unique(labels):
        in_class = scores[labels == label]
        standardised[labels == label] = (in_class - in_class.mean()) / (in_class.std() or 1)
    return standardised


def stratified_auroc(scores: Array, is_member: NDArray[np.bool_], labels: Labels, weights: Array) -> Array:
    """Compute the AUROC within each class, so that the hospital's class mix tells the attacker nothing.

    Args:
        weights: how often each image counts, shape (weightings, images).

    Returns:
        For each weighting, the mean of the classes' AUROCs, weighted by their members.
    """
    weighted_sum = np.zeros(len(weights))
    total = np.zeros(len(weights))
    for label in np.unique(labels).tolist():
        in_class = labels == label
        areas = auroc(scores[in_class], is_member[in_class], weights[:, in_class])
        members = np.where(np.isnan(areas), 0, weights @ (in_class & is_member))
        weighted_sum += members * np.nan_to_num(areas)
        total += members
    return np.asarray(np.divide(weighted_sum, total, out=np.full(len(total), np.nan), where=total > 0))
