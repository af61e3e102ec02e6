"""The table that opens a hospital's reports: own model, release and personalised model, on the same patients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import compress
from typing import NamedTuple

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.paired import ModelRow, PairedGain, PairedTest
from datavector.utils.console import format_list

# The models' names in reports.
OWN_MODEL = "your own model"
RELEASE = "the release"
PERSONALISED = "the personalised model"


class Verdict(NamedTuple):
    """A box at the top of a page. `style` is its CSS class."""

    style: str
    title: str
    text: str


@dataclass(frozen=True, eq=False)
class Overview:
    """Compares models as they are served.

    Attributes:
        logits: by model name.
    """

    test: PairedTest
    logits: Mapping[str, FloatArray]

    @cached_property
    def rows(self) -> list[ModelRow]:
        return [self.test.row(name, logits) for name, logits in self.logits.items()]

    @cached_property
    def gains(self) -> dict[str, PairedGain]:
        """Each model minus the own one; empty without that."""
        if OWN_MODEL not in self.logits:
            return {}
        others = {name: logits for name, logits in self.logits.items() if name != OWN_MODEL}
        return {name: self.test.gain(logits, self.logits[OWN_MODEL]) for name, logits in others.items()}

    @property
    def legend(self) -> str:
        classes = self.test.classes
        if classes.is_multilabel:
            text = "An error is a wrong finding at a threshold of 0.5."
        else:
            text = "An error is a wrong most probable class."
        if lacking := [*compress(classes.output_names, ~self.test.is_shared[classes.output_slice])]:
            figures = "both figures leave" if classes.is_multilabel else "the AUROC leaves"
            text += f" Your own model has not learnt {format_list(lacking)}, which {figures} out."
        return text

    def verdict(self, model: str) -> Verdict:
        """Say whether a model beats the own one. Even then it may miss many patients, so the box is never green."""
        gain = self.gains.get(model)
        if gain is None:
            return Verdict("plain", f"There is no own model to compare {model} with", "")
        text = f"{model.capitalize()} has {gain}."
        if model == PERSONALISED and RELEASE in self.logits:
            text += f" Against {RELEASE}, it has {self.test.gain(self.logits[model], self.logits[RELEASE])}."
        if gain.is_clearly_worse and gain.is_clearly_better:
            return Verdict("warn", f"{model.capitalize()} beats {OWN_MODEL} in one figure, and loses in one", text)
        if gain.is_clearly_worse:
            return Verdict("bad", f"{model.capitalize()} is WORSE than {OWN_MODEL}", text)
        if gain.is_clearly_better:
            return Verdict("plain", f"{model.capitalize()} is better than {OWN_MODEL}", text)
        return Verdict("warn", f"These results do not show whether {model} or {OWN_MODEL} is better", text)
