"""The candidates of a membership inference attack on a hospital, and how an attack's scores are judged."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from bench.common.consortia import draw_patients
from bench.common.runs import Run
from datavector.apps.simulation.evaluator import Evaluator
from datavector.apps.simulation.experiment import Experiment
from datavector.apps.simulation.federation import Federation
from datavector.apps.simulation.inputs.deal import patient_id
from datavector.data import DecodedImages, ImageRecord
from datavector.evaluation.bootstrap import auroc
from datavector.evaluation.roc import Estimate
from datavector.labels import Labels

RESAMPLES = 300
FALSE_POSITIVE_RATE = 0.01
PROBE_IMAGES = 250
FEW_IMAGES = 120
MIN_CLASS_CANDIDATES = 5  # members, and non-members, that a class needs for a figure of its own

Array = NDArray[np.float64]


@dataclass(frozen=True, eq=False)
class Sample:
    """Labelled images, embedded by one backbone.

    Attributes:
        features: shape (images, features).
    """

    features: Array
    labels: Labels
    patients: NDArray[np.str_]

    @classmethod
    def embed(cls, evaluator: Evaluator, weights: Path, parts: Iterable[DecodedImages]) -> Sample:
        parts = [part for part in parts if len(part)]
        features = [evaluator.outputs(weights, part).features.double().numpy() for part in parts]
        labels = np.concatenate([part.labels.numpy() for part in parts])
        patients = np.array([patient_id(record) for part in parts for record in part.records])
        return cls(np.concatenate(features), labels, patients)

    def __add__(self, other: Sample) -> Sample:
        return Sample(*map(np.concatenate, zip(vars(self).values(), vars(other).values(), strict=True)))

    def subset(self, indices: list[int] | NDArray[np.intp]) -> Sample:
        return Sample(self.features[indices], self.labels[indices], self.patients[indices])

    def project(self, projection: NDArray[np.floating]) -> Sample:
        return Sample(self.features @ projection.T, self.labels, self.patients)


@dataclass(frozen=True)
class Result:
    """An attack's AUROC, overall and by class index. Members are compared only with non-members of their class.

    Attributes:
        true_positive_rate: at a false-positive rate of at most FALSE_POSITIVE_RATE; NaN if it is not measured.
    """

    overall: Estimate
    by_class: dict[int, float]
    true_positive_rate: float = np.nan


@dataclass(frozen=True)
class Target:
    """The hospital that is attacked. The attacker has the candidates with their labels, and other patients' images."""

    run: Run
    experiment: Experiment
    name: str

    @property
    def federation(self) -> Federation:
        return self.experiment.federation

    @property
    def members(self) -> DecodedImages:
        return self.federation.hospitals[self.name].train

    @cached_property
    def non_members(self) -> list[DecodedImages]:
        """The hospital's validation and test splits, and half of the unused training images from its source."""
        val = self.federation.hospitals[self.name].val
        return [val, self.run.decode(self.run.held_out[self.name]), self.run.decode(self._spare[0])]

    @property
    def held_out(self) -> list[ImageRecord]:
        """The images whose evaluation results the hospital uploads."""
        return self.run.held_out[self.name] or [*self.federation.hospitals[self.name].val.records]

    @cached_property
    def outsiders(self) -> list[DecodedImages]:
        """Images that are no candidates and at no hospital: the test set, and the other half of the unused images."""
        return [self.federation.evaluator.test, self.run.decode(self._spare[1])]

    @cached_property
    def probe_images(self) -> DecodedImages:
        """A few of the outsiders, on which the attacker fits a head for each backbone."""
        return self.run.decode(draw_patients(self.run.partition.test, PROBE_IMAGES, seed=0)[0])

    @cached_property
    def few_candidates(self) -> DecodedImages:
        """A sample of the members and one of the non-members, for attacks that are slow."""
        groups = (self.members.records, [record for part in self.non_members for record in part.records])
        return self.run.decode([record for group in groups for record in draw_patients(group, FEW_IMAGES, seed=0)[0]])

    @cached_property
    def source_patients(self) -> set[str]:
        """The patients from the hospital's source who are at no hospital."""
        return {*map(patient_id, self._unused)}

    def candidates(self, weights: Path) -> Sample:
        """Embed the members, followed by the non-members."""
        return self.embed(weights, [self.members, *self.non_members])

    def population(self, weights: Path, without: str) -> Sample:
        """Embed all that the attacker knows: outsiders, and the training images of the other hospitals but one."""
        hospitals = self.federation.hospitals
        others = [hospitals[name].train for name in hospitals if name not in (self.name, without)]
        return self.embed(weights, [*self.outsiders, *others])

    def embed(self, weights: Path, parts: Iterable[DecodedImages]) -> Sample:
        return Sample.embed(self.federation.evaluator, weights, parts)

    def judge(self, scores: Array, candidates: Sample) -> Result:
        """Judge scores that should be higher for members. The interval is a bootstrap over patients."""
        is_member = self._is_member(candidates)
        overall, by_class = self._resample(scores, candidates)
        standardised = standardise(scores, candidates.labels)
        threshold = np.quantile(standardised[~is_member], 1 - FALSE_POSITIVE_RATE, method="higher")
        return Result(estimate(overall), by_class, float(np.mean(standardised[is_member] > threshold)))

    def gain(self, scores: Array, baseline: Array, candidates: Sample) -> Estimate:
        """Return by how much the AUROC of `scores` exceeds that of `baseline`, with a paired interval."""
        return estimate(self._resample(scores, candidates)[0] - self._resample(baseline, candidates)[0])

    def _is_member(self, candidates: Sample) -> NDArray[np.bool_]:
        return np.isin(candidates.patients, [*map(patient_id, self.members.records)])

    def _resample(self, scores: Array, candidates: Sample) -> tuple[Array, dict[int, float]]:
        """Return the `stratified_auroc` of the candidates, and of resamples that are the same in each call."""
        names, patient_of_image = np.unique(candidates.patients, return_inverse=True)
        draws = np.random.default_rng(0).poisson(size=(RESAMPLES, len(names)))
        weights = np.vstack([np.ones(len(scores)), draws[:, patient_of_image]])
        return stratified_auroc(scores, self._is_member(candidates), candidates.labels, weights)

    @cached_property
    def _unused(self) -> list[ImageRecord]:
        return self.run.consortium.unused_images(self.run.data, self.run.partition, self.name)

    @cached_property
    def _spare(self) -> tuple[list[ImageRecord], list[ImageRecord]]:
        records = [record for record in self._unused if record.split != "test"]
        return draw_patients(records, len(records) // 2, seed=0)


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


def stratified_auroc(
    scores: Array, is_member: NDArray[np.bool_], labels: Labels, weights: Array
) -> tuple[Array, dict[int, float]]:
    """Compute the AUROC within each class, so that the hospital's class mix tells the attacker nothing.

    Args:
        weights: how often each image counts, shape (weightings, images).

    Returns:
        For each weighting, the mean of the classes' AUROCs, weighted by their members; and for the first weighting,
        the AUROC of each class that has enough candidates.
    """
    weighted_sum = np.zeros(len(weights))
    total = np.zeros(len(weights))
    by_class = {}
    for label in np.unique(labels).tolist():
        in_class = labels == label
        areas = auroc(scores[in_class], is_member[in_class], weights[:, in_class])
        members = np.where(np.isnan(areas), 0, weights @ (in_class & is_member))
        weighted_sum += members * np.nan_to_num(areas)
        total += members
        if min((in_class & is_member).sum(), (in_class & ~is_member).sum()) >= MIN_CLASS_CANDIDATES:
            by_class[label] = float(areas[0])
    return np.divide(weighted_sum, total, out=np.full(len(total), np.nan), where=total > 0), by_class
