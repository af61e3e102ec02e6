"""The first table of a hospital's reports: own model, release and personalised model, on all test patients.

The agent's `evaluation.html`, `datavector evaluate` and a personalised model's report all take it from `Overview.of`.
`advice` then says which model to serve.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations, compress
from typing import NamedTuple

import numpy as np

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import ACCURACY, AUROC
from datavector.evaluation.gain import Gain
from datavector.evaluation.roc import Estimate, format_percent_interval
from datavector.evaluation.samples import Samples
from datavector.evaluation.table import Table, evaluate
from datavector.personalisation.choice import MASKED_LOGIT, HeldOut, Mask
from datavector.personalisation.cross_validation import CrossValidation
from datavector.utils.console import format_list

# The models' names in reports.
OWN_MODEL = "your own model"
RELEASE = "the release"
PERSONALISED = "the personalised model"
BASE = "the base model"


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
    test: Samples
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
        return cls(test, Samples(test.classes, test.labels, test.patients, shared=is_shared), models, is_preview)

    @cached_property
    def table(self) -> Table:
        """The models' figures, and each model minus each one above it. A class that the own model lacks has its own."""
        logits = {name: model.logits for name, model in self.models.items()}
        pairs = [(name, baseline) for baseline, name in combinations(self.models, 2)]
        return evaluate(self.test, logits, pairs, (ACCURACY, AUROC))

    def auroc(self, model: str, label: str = "") -> Estimate | None:
        """Return a model's mean AUROC, or that of a class; None if the patients are too few."""
        return self.table.estimate(model, AUROC, label=label)

    def gain(self, model: str, baseline: str) -> Gain:
        return Gain.read(self.table, model, baseline)

    @property
    def lines(self) -> list[list[str]]:
        """The table for readers, with its header."""
        lines = []
        for name, (_, abstained) in self.models.items():
            correct, predictions = self.table.counts(name, ACCURACY)
            abstentions = "no detector" if abstained is None else str(abstained.sum())
            if self.is_preview and name == PERSONALISED:
                abstentions = "not known yet"
            lines.append([name, str(predictions - correct), format_percent_interval(self.auroc(name), 1), abstentions])
        refused = f"refused, of {len(self.test.labels)} {self.test.classes.unit}s"
        return [["model", f"errors, of {predictions}", "mean AUROC", refused], *lines]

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
        pairs = combinations(self.models, 2)
        return [f"{name.capitalize()} minus {baseline}: {self.gain(name, baseline)}." for baseline, name in pairs]
