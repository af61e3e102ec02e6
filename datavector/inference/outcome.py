"""What monitoring counts of a result: no probabilities, and nothing about the patient."""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Literal, NamedTuple, get_args

from datavector.artifacts.safetensors_io import FloatArray
from datavector.inference.predict import Model
from datavector.inference.result_types import Decision
from datavector.inference.results import to_result
from datavector.release import IMAGE_WEIGHTS, OOD_SCORE

Status = Literal["classified", "out_of_distribution", "failed"]
DECISIONS: Sequence[Decision] = get_args(Decision)  # the most alarming first


class ResultOutcome(NamedTuple):
    """The outcome for one image or study.

    Attributes:
        decisions: by class; empty unless it is classified.
        ood_score: of the detector, if there is one; for a study, the median of its images.
    """

    status: Status
    decisions: Mapping[str, Decision] = {}
    ood_score: float | None = None


FAILED = ResultOutcome("failed")


def read_outcomes(model: Model, outputs: Mapping[str, FloatArray]) -> list[ResultOutcome]:
    """Return the outcome of each image of a batch, or the only one of a case."""
    if IMAGE_WEIGHTS in outputs:
        return [_read_outcome(model, outputs, len(outputs[IMAGE_WEIGHTS]))]
    rows = range(len(outputs["probabilities"]))
    return [_read_outcome(model, {name: values[row : row + 1] for name, values in outputs.items()}, 1) for row in rows]


def _read_outcome(model: Model, outputs: Mapping[str, FloatArray], image_count: int) -> ResultOutcome:
    result = to_result(model.to_prediction(outputs, [("", 0)] * image_count), model)
    classes = result["classes"] if result["status"] == "classified" else ()
    score = median(outputs[OOD_SCORE][:, 0].tolist()) if OOD_SCORE in outputs else None
    return ResultOutcome(result["status"], {entry["label"]: entry["decision"] for entry in classes}, score)


def study_outcome(images: Sequence[ResultOutcome]) -> ResultOutcome:
    """Combine the outcomes of one patient's images, which are no independent samples.

    The model abstains on the study if it does on half of the images. Otherwise each class gets its most alarming
    decision.
    """
    scores = [image.ood_score for image in images if image.ood_score is not None]
    score = median(scores) if scores else None
    classified = [image.decisions for image in images if image.status == "classified"]
    if 2 * len(classified) <= len(images):
        return ResultOutcome("out_of_distribution", ood_score=score)
    decisions = {label: min((image[label] for image in classified), key=DECISIONS.index) for label in classified[0]}
    return ResultOutcome("classified", decisions, score)
