"""Turn a model's prediction into a result with explicit decisions."""

from collections.abc import Mapping

from datavector.evaluation.decisions import decide
from datavector.inference.predict import Model
from datavector.inference.prediction_types import FailedPrediction, ImagePrediction, RawPrediction
from datavector.inference.result_types import (
    ClassificationResult,
    Classified,
    ClassResult,
    ImageResult,
    ModelInfo,
    NoDecisionReason,
    OutOfDistribution,
    ThresholdResult,
)

OOD_MESSAGE = (
    "The image is unlike those that the model knows, so it was not classified, and nothing is ruled out. "
    "Check that it is of the right kind, and have a person review it."
)


def file_result(prediction: RawPrediction | FailedPrediction, model: Model) -> ClassificationResult:
    """Return the result for a local file or folder."""
    if "error" in prediction:
        return {"status": "failed", "error": prediction["error"], "file": prediction["image"]}
    result = to_result(prediction, model)
    result["file"] = prediction["image"]
    return result


def to_result(prediction: RawPrediction, model: Model) -> Classified | OutOfDistribution:
    """Return the result of a prediction. That of an out-of-distribution input has no probabilities to misuse."""
    info = ModelInfo(version=model.version, task="multilabel" if model.is_multilabel else "multiclass")
    if model.is_interim:
        info["interim"] = True
    if checked_at := prediction.get("confirmed"):
        info["revocation_checked_at"] = checked_at
    result: Classified | OutOfDistribution
    if prediction["is_ood"]:
        result = OutOfDistribution(status="out_of_distribution", message=OOD_MESSAGE, model=info)
    else:
        result = _classified(prediction, model, info)
    if warnings := prediction.get("input_warnings"):
        result["input_warnings"] = warnings
    if notes := prediction.get("left_out"):
        result["skipped"] = [*map(str, notes)]
    return result


def named_thresholds(model: Model, label: str) -> Mapping[str, float]:
    """Return a class's thresholds by name. An untrained class has none."""
    return {} if label in model.untrained else model.thresholds.get(label, {})


def _classified(prediction: RawPrediction, model: Model, info: ModelInfo) -> Classified:
    labels = sorted(model.labels, key=lambda label: -prediction["probabilities"][label])
    result = Classified(
        status="classified",
        ood_check="unavailable" if prediction["is_ood"] is None else "passed",
        classes=[_class_result(prediction, model, label) for label in labels],
        model=info,
    )
    if adjusted := prediction.get("adjusted"):
        result["prevalence_population"] = adjusted["of"]
    if "images" in prediction:
        result["images"] = [*map(_image_result, prediction["images"])]
    return result


def _class_result(prediction: RawPrediction, model: Model, label: str) -> ClassResult:
    probability = prediction["probabilities"][label]
    thresholds = {
        name: ThresholdResult(value=value, reached=probability >= value)
        for name, value in named_thresholds(model, label).items()
    }
    result = ClassResult(label=label, probability=probability, decision="no_decision", thresholds=thresholds)
    if reason := _no_decision_reason(prediction, model, label):
        result["no_decision_reason"] = reason
    else:
        decision = decide(probability, model.thresholds[label])
        is_doubtful = decision == "negative" and "input_warnings" in prediction  # the finding may be in what is missing
        result["decision"] = "indeterminate" if is_doubtful else decision
    if (calibrated := (prediction["calibrated"] or {}).get(label)) is not None:
        result["calibrated_probability"] = calibrated
    adjusted = prediction.get("adjusted")
    if adjusted and (adjusted_probability := adjusted["probabilities"][label]) is not None:
        result["prevalence_adjusted_probability"] = adjusted_probability
    if "decided_by" in prediction:
        result["key_image"] = {
            "index": _key_image_index(prediction, label),
            "weight": prediction["decided_by"][label]["share"],
        }
    return result


def _key_image_index(prediction: RawPrediction, label: str) -> int:
    """Return the position of the image of a case that contributes most to a class."""
    key_image = prediction["decided_by"][label]
    sources = [(image["image"], image["frame"]) for image in prediction["images"]]
    return sources.index((key_image["image"], key_image["frame"]))


def _no_decision_reason(prediction: RawPrediction, model: Model, label: str) -> NoDecisionReason | None:
    if label in model.untrained:
        return "untrained_class"
    if not model.thresholds.get(label):
        return "no_thresholds"
    return "no_ood_detector" if prediction["is_ood"] is None else None


def _image_result(image: ImagePrediction) -> ImageResult:
    result = ImageResult(file=image["image"], ood_check="failed")
    if image["frame"]:
        result["frame"] = image["frame"]
    if not image["is_ood"]:
        result["ood_check"] = "unavailable" if image["is_ood"] is None else "passed"
        result["probabilities"] = image["probabilities"]
    return result
