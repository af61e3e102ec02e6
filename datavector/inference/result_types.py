"""The result of `POST /api/v1/predict`, `predict --format api` and `Release.classify`.

The docstrings become the server's OpenAPI description.
"""

from typing import Literal, NotRequired, TypedDict

Decision = Literal["positive", "indeterminate", "negative", "no_decision"]
NoDecisionReason = Literal["untrained_class", "no_thresholds", "no_ood_detector"]


class ModelInfo(TypedDict):
    """The model that was used."""

    version: str
    """Log it with each result."""
    task: Literal["multiclass", "multilabel"]
    """With multiclass, exactly one class is true. With multilabel, any number can be, including none."""
    interim: NotRequired[Literal[True]]
    """Present while the update that built the model is still running. Only then can its thresholds change."""
    revocation_checked_at: NotRequired[str]
    """When the server last learnt that this version is not revoked, as in RFC 3339. Absent if it never has."""


class ThresholdResult(TypedDict):
    """The decision at one threshold."""

    value: float
    reached: bool
    """Whether `probability` is at least `value`."""


class KeyImage(TypedDict):
    """The image of a case that contributes most to a class."""

    index: int
    """Its position in `images`, from 0."""
    weight: float
    """Its share of the class's score, from 0 to 1."""


class ClassResult(TypedDict):
    """The result for one class."""

    label: str
    probability: float
    """The model's output. It assumes that all classes are equally common, and is not the patient's risk."""
    decision: Decision
    """positive: the threshold specificity90 is reached. indeterminate: only sensitivity95 is, or the input has a
    warning, so the class is not ruled out. negative: neither is reached, which rules it out. no_decision: it is neither
    ruled in nor out.

    Each class is tested against all others, so several can be positive, even with the task multiclass."""
    no_decision_reason: NotRequired[NoDecisionReason]
    """Present exactly if there is no decision. untrained_class: the model had too few examples of the class.
    no_thresholds: it was evaluated on too few patients. no_ood_detector: it cannot tell whether the image is of the
    right kind."""
    thresholds: dict[str, ThresholdResult]
    """By name; empty if the class has none. In the model's evaluation, at least 95% of the patients with the class
    reached sensitivity95. Of those without it, at most 10% reached specificity90, and at most 2% specificity98."""
    calibrated_probability: NotRequired[float]
    """The fraction of the evaluated patients with such a `probability` who had the class, if that is known."""
    prevalence_adjusted_probability: NotRequired[float]
    """Adjusted to how common the class is in `prevalence_population`."""
    key_image: NotRequired[KeyImage]
    """Only from case-level models, which classify a whole study."""


class ImageResult(TypedDict):
    """One image of a case."""

    file: str
    frame: NotRequired[int]
    """Its number in the file, from 1. Absent if the file has only one image."""
    ood_check: Literal["passed", "failed", "unavailable"]
    """The out-of-distribution check of this image alone."""
    probabilities: NotRequired[dict[str, float]]
    """By class, for this image alone. Absent if it failed the check."""


class InputWarningResult(TypedDict):
    """A reason to distrust a result."""

    code: str
    """For programs: scout, screen_capture, raw_image, non_diagnostic, missing_slices or unreadable_images. Later
    versions may add codes."""
    message: str
    """For people."""


class Classified(TypedDict):
    """An image or case that the model has classified."""

    status: Literal["classified"]
    ood_check: Literal["passed", "unavailable"]
    """passed: the out-of-distribution detector finds the input like the images that the model knows. unavailable: the
    model has no detector, and gives probabilities even for a photograph of a house."""
    classes: list[ClassResult]
    """All classes, the most probable first."""
    model: ModelInfo
    prevalence_population: NotRequired[str]
    """Whose class counts give the prevalence-adjusted probabilities."""
    images: NotRequired[list[ImageResult]]
    """The images that a case-level model has seen, in order."""
    input_warnings: NotRequired[list[InputWarningResult]]
    """Present if the input is no diagnostic image, or only a part of a study. No class is then negative."""
    skipped: NotRequired[list[str]]
    """Sentences on the files and images that the model has not seen, if any."""
    file: NotRequired[str]
    """The input's path. The server omits it."""


class OutOfDistribution(TypedDict):
    """An input that is unlike the images that the model knows. It gets no classes, and nothing is ruled out."""

    status: Literal["out_of_distribution"]
    message: str
    """An explanation for people."""
    model: ModelInfo
    input_warnings: NotRequired[list[InputWarningResult]]
    """Present if the input is no diagnostic image, or only a part of a study. Have a person review it."""
    skipped: NotRequired[list[str]]
    """Sentences on the files and images that the model has not seen, if any."""
    file: NotRequired[str]
    """The input's path. The server omits it."""


class Failed(TypedDict):
    """A file or folder that cannot be classified. The server responds with an HTTP error instead."""

    status: Literal["failed"]
    error: str
    file: str


ClassificationResult = Classified | OutOfDistribution | Failed
