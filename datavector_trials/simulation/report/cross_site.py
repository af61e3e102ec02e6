"""Cross-site evaluation: every model on every hospital's test patients, and the merged model's paired gains."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

import numpy as np

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import AUROC_WITHIN, Bootstrap, bootstrap
from datavector.evaluation.roc import Estimate
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.within_hospitals import StratifiedSamples

PERSONALISED = "Personalised, at home"


class ModelLogits(NamedTuple):
    """A model's logits on the test set.

    Attributes:
        kind: None for the personalised models, which are no single model.
        hospital: that has trained it alone.
    """

    model: str
    kind: RowKind | None
    logits: FloatArray
    hospital: str = ""


class Site(NamedTuple):
    """A column of the matrix: a hospital, its name for readers, its test patients, and the classes in its figures."""

    hospital: str
    title: str
    patients: int
    classes: int


class MatrixRow(NamedTuple):
    """A model's AUROC at each `Site`, and within all of them. `home` is the hospital that has trained it alone."""

    model: str
    home: str
    aurocs: Sequence[float]
    within: Estimate


class Question(StrEnum):
    """A comparison of the last merged model. The values are keys of results.json."""

    HOME = "at_home"
    PERSONALISED = "at_home_with_personalised_model"
    ELSEWHERE = "at_other_hospitals"
    POOLED = "against_pooled_training"

    @property
    def heading(self) -> str:
        return self.value.replace("_", " ").capitalize()


class Gain(NamedTuple):
    """A paired difference in the AUROC within hospitals, and the same for each hospital alone, by its title."""

    overall: Estimate
    by_hospital: Mapping[str, Estimate]


@dataclass(frozen=True)
class CrossSite:
    """The cross-site matrix.

    Attributes:
        classes: how many are in the AUROC within all hospitals.
        gains: for the questions that the models and the test patients can answer.
        accuracy_at_home: of the personalised models, or else the merged one, minus that of the hospitals alone.
    """

    sites: Sequence[Site]
    rows: Sequence[MatrixRow]
    classes: int
    gains: Mapping[Question, Gain]
    accuracy_at_home: Estimate | None = None

    @classmethod
    def compute(cls, test: StratifiedSamples, models: Sequence[ModelLogits], titles: Mapping[str, str]) -> CrossSite:
        """Compare models. `titles` are hospitals' names for readers, where these differ."""
        parts = {name: test.at({name}) for name in test.hospital_names}
        sites = [
            Site(name, titles.get(name, name), test.count_patients(test.is_at(name)), len(part.ranked_classes))
            for name, part in parts.items()
        ]
        rows = [
            MatrixRow(
                model.model,
                model.hospital,
                [part.auroc(model.logits) for part in parts.values()],
                test.bootstrap(model.logits).estimate(AUROC_WITHIN),
            )
            for model in models
        ]
        gains = {
            question: Gain(overall, {titles.get(name, name): gain for name, gain in by_hospital.items()})
            for question, (overall, by_hospital) in _compute_gains(test, models).items()
            if not math.isnan(overall.value)
        }
        return cls(sites, rows, len(test.ranked_classes), gains, _accuracy_gain_at_home(test, models))

    def format_cells(self, row: MatrixRow) -> list[str]:
        """Format a model's AUROCs in %, with a star at home."""
        return [
            "too few" if math.isnan(area) else f"{100 * area:.1f}{'*' if site.hospital == row.home else ''}"
            for site, area in zip(self.sites, row.aurocs, strict=True)
        ]


def _compute_gains(test: StratifiedSamples, models: Sequence[ModelLogits]) -> dict[Question, Gain]:
    last_of_kind = {model.kind: model.logits for model in models}
    merged = last_of_kind.get(RowKind.MERGED)
    if merged is None:
        return {}
    gains = {}
    if alone := {model.hospital: model.logits for model in models if model.hospital}:
        gains[Question.HOME] = _gain_at_home(test, merged, alone)
        for model in models:
            if model.kind is None:
                gains[Question.PERSONALISED] = _gain_at_home(test, model.logits, alone)
        gains[Question.ELSEWHERE] = _gain_elsewhere(test, merged, alone)
    if RowKind.POOLED in last_of_kind:
        gains[Question.POOLED] = _to_gain(_difference(test, merged, last_of_kind[RowKind.POOLED]), {})
    return gains


def _accuracy_gain_at_home(test: StratifiedSamples, models: Sequence[ModelLogits]) -> Estimate | None:
    alone = {model.hospital: model.logits for model in models if model.hospital}
    served = [model.logits for model in models if model.kind is RowKind.MERGED or model.model == PERSONALISED]
    indices = [index for index, hospital in enumerate(test.hospitals) if hospital in alone]
    if not (served and indices):
        return None
    home = test.subset(indices)
    joined, separate = (
        bootstrap(logits[indices], home.labels, home.patients) for logits in (served[-1], logits_at_home(test, alone))
    )
    return (joined - separate).estimate("accuracy")


def logits_at_home(test: StratifiedSamples, alone: Mapping[str, FloatArray]) -> FloatArray:
    """Give each sample the logits of its hospital's model `alone`, or zeros if that hospital has none."""
    home_logits = np.zeros_like(next(iter(alone.values())))
    for name, own_logits in alone.items():
        home_logits = np.where(test.is_at(name)[:, None], own_logits, home_logits)
    return home_logits


def _gain_at_home(test: StratifiedSamples, logits: FloatArray, alone: Mapping[str, FloatArray]) -> Gain:
    """Compare a model with each hospital alone on its own patients, counting the pairs of all hospitals together."""
    home_logits = logits_at_home(test, alone)
    by_hospital = {name: _difference(test.at({name}), logits, home_logits) for name in alone}
    return _to_gain(_difference(test.at(alone), logits, home_logits), by_hospital)


def _gain_elsewhere(test: StratifiedSamples, logits: FloatArray, alone: Mapping[str, FloatArray]) -> Gain:
    """Compare a model with each hospital's `alone` at all other hospitals, and average over these models."""
    others = {name: test.at(set(test.hospital_names) - {name}) for name in alone}
    by_hospital = {name: _difference(others[name], logits, alone[name]) for name in alone}
    defined = [by_hospital[name] for name in alone if others[name].ranked_classes] or [*by_hospital.values()]
    return _to_gain(Bootstrap.mean(defined), by_hospital)


def _difference(test: StratifiedSamples, logits: FloatArray, baseline: FloatArray) -> Bootstrap:
    return test.bootstrap(logits) - test.bootstrap(baseline)


def _to_gain(overall: Bootstrap, by_hospital: Mapping[str, Bootstrap]) -> Gain:
    return Gain(
        overall.estimate(AUROC_WITHIN), {name: gain.estimate(AUROC_WITHIN) for name, gain in by_hospital.items()}
    )
