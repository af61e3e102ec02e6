"""Render a release's model card and Triton configuration from the templates `card.md` and `config.pbtxt`."""

from pathlib import Path
from typing import Any

from datavector.artifacts.base_model import Input
from datavector.labels import Classes
from datavector.release import IMAGE_PROBABILITIES, IMAGE_WEIGHTS
from datavector.release.formatting import runtime_restriction, unit
from datavector.release.lineage import calibrations, pretrained_origin
from datavector.release.pages.report_summary import headline
from datavector.release.pages.tripod_checklist import checklist
from datavector.release.schema import ReleaseInfo
from datavector.templates import render

MAX_BATCH = 32  # for Triton's dynamic batching


def triton_config(classes: Classes, input: Input) -> str:
    """Render `config.pbtxt`.

    A case-level model treats its whole batch as one case (a set of images with one prediction). Dynamic batching would
    mix cases, so it is off for such models.
    """
    # By output, the text that precedes the class dimension in its `dims`. With batching, Triton adds the batch itself.
    outputs = {"logits": "", "probabilities": ""}
    if classes.is_case_level:
        outputs = {"logits": "1, ", "probabilities": "1, ", IMAGE_PROBABILITIES: "-1, ", IMAGE_WEIGHTS: "-1, "}
    return render(
        Path(__file__).with_name("config.pbtxt"),
        cases=classes.is_case_level,
        columns=len(classes.output_names),
        measured=input.values == "measured",
        outputs=outputs,
        max_batch=MAX_BATCH,
    )


def model_card(release: ReleaseInfo) -> str:
    """Render `MODEL_CARD.md`: the items of the guideline TRIPOD+AI, usage, limitations and the hospitals' vectors."""
    input = Input.parse(release["input"])
    calibrated = calibrations(release)
    _, title, text = headline(release)
    return render(
        Path(__file__).with_name("card.md"),
        release={"multilabel": False, "hasOodDetector": False, **release},
        title=title,
        text=text.replace("\n", " "),
        caution=pretrained_origin(release["base"]).licence_warning,
        items=checklist(release),
        input=input,
        measured=input.values == "measured",
        unit=unit(release),
        calibrated=calibrated,
        uncalibrated=[label for label in release["classes"] if label not in calibrated],
        runtime_warning=runtime_restriction(release),
        inputs=[{"generation": 0, **entry} for entry in release["inputs"]],
    )


def card_items(release: ReleaseInfo) -> dict[str, Any]:
    """The content of `model_card.json`."""
    items = [entry._asdict() for entry in checklist(release)]
    return {"version": release["version"], "guideline": "TRIPOD+AI", "items": items}
