"""The first table of a hospital's reports: own model, release and personalised model, on all test patients.

The agent's `evaluation.html`, `datavector evaluate` and a personalised model's report all take it from `Overview.of`.
`advice` then says which model to serve.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import combinations, compress
from typing import NamedTuple

import numpy as np

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.paired import ModelRow, PairedGain, PairedTest
from datavector.evaluation.roc import Estimate, format_percent_interval
from datavector.personalisation.choice import MASKED_LOGIT, HeldOut, Mask
from datavector.personalisation.cross_validation import CrossValidation
from datavector.utils.console import format_list

# The models' names in reports.
OWN_MODEL = "your own model"
RELEASE = "the release"
PERSONALISED = "the personalised model"


class Predictions(NamedTuple):
    """A model's logits for each sample, and on which samples it abstains; None if it has no detector."""

    logits: FloatArray
    abstained: Mask | None = None


def predictions_of(test: HeldOut, personalised: CrossValidation | None) -> dict[str, Predictions]:
    """Return those of the release, and of its personalised model if there is one."""
    servable = {RELEASE: Predictions(test.release_logits, test.release_abstains)}
    if personalised:
        servable[PERSONALISED] = Predictions(personalised.logits, personalised.abstained)
    return servable


@dataclass(frozen=True, eq=False)
class Overview:
    """Compares models on the same patients. Abstentions are scored too, or abstaining would improve a model's score.

    Attributes:
        models: by name, in the table's order.
        is_preview: the personalised model is only estimated, with the release's detector.
    """

    held_out: HeldOut
    test: PairedTest
    models: Mapping[str, Predictions]
    is_preview: bool = False

    @classmethod
    def of(cls, test: HeldOut, servable: Mapping[str, Predictions], *, is_preview: bool = False) -> Overview:
        """Compare these models with the own one, which predicts only the classes that it has learnt."""
        models = dict(servable)
        is_shared = np.ones_like(test.is_trained)
        if test.own_logits is not None:
            is_shared = test.own_classes
            models = {OWN_MODEL: Predictions(np.where(is_shared, test.own_logits, MASKED_LOGIT)), **models}
        return cls(test, PairedTest(test.classes, test.labels, test.patients, is_shared), models, is_preview)

    @cached_property
    def rows(self) -> list[ModelRow]:
        return [self.test.row(name, model.logits) for name, model in self.models.items()]

    @property
    def aurocs(self) -> dict[str, Estimate]:
        """By model; empty if the patients are too few."""
        return {row.model: row.auroc for row in self.rows if row.auroc}

    @cached_property
    def class_aurocs(self) -> dict[str, dict[str, Estimate]]:
        """By model that can be served, and by class or finding with enough patients, even if the own model lacks it."""
        test = replace(self.test, is_shared=np.ones_like(self.test.is_shared))
        return {name: test.class_aurocs(model.logits) for name, model in self.models.items() if name != OWN_MODEL}

    @cached_property
    def gains(self) -> dict[tuple[str, str], PairedGain]:
        """Each model minus each one above it, by their names."""
        return {
            (name, baseline): self.test.gain(self.models[name].logits, self.models[baseline].logits)
            for baseline, name in combinations(self.models, 2)
        }

    @property
    def header(self) -> list[str]:
        abstentions = f"refused, of {len(self.test.labels)} {self.test.classes.unit}s"
        return ["model", f"errors, of {self.test.predictions}", "mean AUROC", abstentions]

    @property
    def cells(self) -> list[list[str]]:
        lines = []
        for name, errors, auroc in self.rows:
            abstained = self.models[name].abstained
            abstentions = "no detector" if abstained is None else str(abstained.sum())
            if self.is_preview and name == PERSONALISED:
                abstentions = "not known yet"
            lines.append([name, str(errors), format_percent_interval(auroc, decimals=1), abstentions])
        return lines

    @property
    def legend(self) -> str:
        classes = self.test.classes
        error = "finding at a threshold of 0.5" if classes.is_multilabel else "most probable class"
        text = f"An error is a wrong {error}, whether or not the model refuses the {classes.unit}."
        if OWN_MODEL in self.models:
            text += " Your own model cannot be served."
        if lacking := [*compress(classes.output_names, ~self.test.is_shared[classes.output_slice])]:
            figures = "both figures leave" if classes.is_multilabel else "the AUROC leaves"
            text += f" It has not learnt {format_list(lacking)}, which {figures} out."
        return text

    @property
    def differences(self) -> list[str]:
        return [f"{name.capitalize()} minus {baseline}: {gain}." for (name, baseline), gain in self.gains.items()]
