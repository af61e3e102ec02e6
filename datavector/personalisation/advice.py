"""The verdict that opens a hospital's reports: which model to serve. It is only advice, and switches no model."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

from datavector.evaluation.paired import PairedGain
from datavector.personalisation.overview import OWN_MODEL, PERSONALISED, RELEASE, Overview

NEGLIGIBLE_DIFFERENCE = 0.02  # if the intervals end within this, two models are level, and more patients would not help
PREVIEW = "This is a preview: set personalised_model = true to build the model, and then read its own report."
NOT_INDEPENDENT = "These images may have been trained on: check this advice on others."
TURN_OFF = "The agent keeps the personalised model in use until you turn personalised_model off."


class Verdict(NamedTuple):
    """A box at the top of a page. `style` is its CSS class."""

    style: str
    title: str
    text: str

    def __str__(self) -> str:
        return f"{self.title}.\n{self.text}".strip()


class Subject(Enum):
    """The model that a report is about."""

    PROVISIONAL_RELEASE = auto()
    FINAL_RELEASE = auto()  # any personalised model beside it is a preview
    BUILT_MODEL = auto()


def advise(overview: Overview, subject: Subject, *, is_independent: bool = True) -> Verdict:
    """Say which model to serve. Even the best may miss many patients, so the box is never green."""
    if overview.contradiction:
        title = f"Serve nothing, as here {overview.contradiction}"
        return Verdict("bad", title, "Check that no labels are swapped.")
    if subject is Subject.PROVISIONAL_RELEASE:
        return Verdict("warn", "Serve nothing yet, as this release is provisional", "Wait for the final release.")
    model, title = _choose_model(overview)
    caveats = ", and ".join(_caveats(overview, model))
    sentences = [f"But {caveats}."] if caveats else []
    if not is_independent:
        sentences.append(NOT_INDEPENDENT)
    style = "warn" if sentences else "plain"
    if subject is Subject.FINAL_RELEASE and PERSONALISED in overview.models:
        sentences.append(PREVIEW)
    if subject is Subject.BUILT_MODEL and model == RELEASE:
        sentences.append(TURN_OFF)
    return Verdict(style, title, " ".join(sentences))


def _choose_model(overview: Overview) -> tuple[str, str]:
    """Return the model's name, and the advice."""
    if PERSONALISED not in overview.models:
        return RELEASE, f"Serve {RELEASE}, as no personalised model can be judged on these patients"
    gain = overview.gains.get((PERSONALISED, RELEASE))
    if gain and gain.is_clearly_worse:
        return RELEASE, f"Serve {RELEASE}, as {PERSONALISED} is clearly worse"
    return PERSONALISED, f"Serve {PERSONALISED}"


def _caveats(overview: Overview, model: str) -> Iterator[str]:
    refused = overview.models[model].refused
    thresholds = overview.held_out.release_thresholds
    if refused is None:
        yield "it makes no decisions, for lack of an out-of-distribution detector"
    elif thresholds is not None and not any(thresholds.values()):
        yield "it makes no decisions until the hospitals' evaluations give it thresholds"
    if refused is not None and refused.mean() > 0.5:
        yield f"it refuses most of these {overview.test.classes.unit}s"

    gain = overview.gains.get((model, OWN_MODEL))
    if gain and gain.is_clearly_worse:
        yield f"it clearly loses to {OWN_MODEL} in {' and '.join(gain.clear_losses)}"
    elif gain and _is_inconclusive(gain):
        yield f"the test patients are too few to tell whether it beats {OWN_MODEL}"
    elif not any(row.auroc for row in overview.rows):
        yield "the test patients are too few to tell how good it is"
    if RELEASE not in overview.models:
        yield "it is not compared with its release, which is not in the agent's state folder"


def _is_inconclusive(gain: PairedGain) -> bool:
    is_level = all(metric and max(-metric.low, metric.high) <= NEGLIGIBLE_DIFFERENCE for metric in gain)
    return not (gain.is_clearly_better or is_level)
