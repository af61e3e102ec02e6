"""The predictions for a DICOM study, with the images that they are based on.

In a case's prediction, `images` lists the images, and `decided_by` names the one that contributes most to each class.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypedDict, final

from datavector.artifacts.base_model import Input
from datavector.data import ImageRef, InputWarning, warn_of_unreadable
from datavector.inference.outcome import FAILED, ResultOutcome
from datavector.inference.predict import Model
from datavector.inference.prediction_types import RawPrediction, with_warnings
from datavector.inference.result_text import describe_decision, summarize
from datavector.inference.results import to_result


@final
class NoPrediction(TypedDict):
    """The reason (`error`) why a model's `version` has no prediction for a study. It never names a file."""

    error: str
    version: str


class SamplePrediction(NamedTuple):
    """The prediction for one sample: a case, or a single image.

    Attributes:
        prediction: the prediction, or the reason why there is none.
        images: for a case, in the order of `prediction["images"]`; else the only image.
        intended_use: of the model; "" if it is not stated.
        headline: as `predict` prints it.
        warning: about the model, as that it is an interim one.
        decisions: by class, as `predict` prints them.
    """

    prediction: RawPrediction | NoPrediction
    images: Sequence[ImageRef]
    intended_use: str = ""
    headline: str = ""
    warning: str = ""
    decisions: Mapping[str, str] = {}

    @classmethod
    def of(cls, prediction: RawPrediction, images: Sequence[ImageRef], model: Model) -> SamplePrediction:
        result = to_result(prediction, model)
        classes = result["classes"] if result["status"] == "classified" else ()
        decisions = {entry["label"]: describe_decision(entry) for entry in classes}
        headline = summarize(result, model.critical).title
        return cls(prediction, images, model.intended_use, headline, model.warning, decisions)

    @property
    def input_warnings(self) -> Sequence[InputWarning]:
        return () if "error" in self.prediction else self.prediction.get("input_warnings", ())

    def beside_unreadable(self, count: int, model: Model) -> SamplePrediction:
        """Return the prediction, marked as partial if `count` other images of its study could not be read."""
        if "error" in self.prediction:
            return self
        return self.of(with_warnings(self.prediction, warn_of_unreadable(count)), self.images, model)

    def decisive_image(self, label: str) -> ImageRef:
        """Return the image that contributes most to a class's probability."""
        if "error" in self.prediction or "images" not in self.prediction:
            return self.images[0]
        decisive = self.prediction["decided_by"][label]
        sources = [(image["image"], image["frame"]) for image in self.prediction["images"]]
        return self.images[sources.index((decisive["image"], decisive["frame"]))]


class StudyPrediction(NamedTuple):
    """A model's predictions for a study: one from a case-level model, else one per image.

    Attributes:
        input: the model's input specification.
        unreadable: the number of selected images that could not be decoded.
        outcome: of the study as a whole.
    """

    samples: Sequence[SamplePrediction]
    input: Input
    unreadable: int = 0
    outcome: ResultOutcome = FAILED

    @property
    def version(self) -> str:
        """The model's version."""
        return self.samples[0].prediction["version"]

    @property
    def seen_files(self) -> set[Path]:
        """The files on which the model has run."""
        return {file for sample in self.samples if "error" not in sample.prediction for file, _ in sample.images}
