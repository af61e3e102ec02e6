"""The texts of a release: its model card and Triton's configuration, both from `release.json`.

Their words are in `card.md` and `config.pbtxt`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from datavector.artifacts.base_model import Input
from datavector.labels import Classes
from datavector.release import PICTURE_PROBABILITIES, SHARES, UNFAMILIAR_OUTPUT
from datavector.release.formatting import only_runtime, unit
from datavector.release.lineage import calibrations, origin_of
from datavector.release.report_summary import headline
from datavector.release.tripod_checklist import checklist
from datavector.templates import render

MAX_BATCH = 32  # images of one shape that Triton puts together


def triton_config(classes: Classes, input: Input) -> str:
    """`config.pbtxt`; Triton takes the model's name from the folder's. It must not put cases together."""
    outputs = {"logits": "", "probabilities": ""}  # Triton adds the batch itself
    if classes.is_case_level:
        outputs = {"logits": "1, ", "probabilities": "1, ", PICTURE_PROBABILITIES: "-1, ", SHARES: "-1, "}
    return render(
        Path(__file__).with_name("config.pbtxt"),
        cases=classes.is_case_level,
        columns=len(classes.output_names),
        measured=input.values == "measured",
        outputs=outputs,
        most=MAX_BATCH,
    )


def model_card(release: Mapping[str, Any]) -> str:
    """`MODEL_CARD.md`: the items of reporting guidelines, how to use the model, and its vectors."""
    input, calibrated = Input.parse(release["input"]), calibrations(release)
    _, title, text = headline(release)
    return render(
        Path(__file__).with_name("card.md"),
        release={"several": False, "unfamiliar": False, **release},  # which older ones lack
        title=title,
        text=text,
        caution=origin_of(release["base"]).caution,
        items=checklist(release),
        input=input,
        measured=input.values == "measured",
        unit=unit(release),
        third=UNFAMILIAR_OUTPUT.hex(),
        calibrated=calibrated,
        uncalibrated=[label for label in release["classes"] if label not in calibrated],
        only=only_runtime(release),
        inputs=[{"generation": 0, **each} for each in release["inputs"]],
    )


def card_items(release: Mapping[str, Any]) -> dict[str, Any]:
    """The content of `model_card.json`."""
    items = [each._asdict() for each in checklist(release)]
    return {"version": release["version"], "guideline": "TRIPOD+AI", "items": items}
