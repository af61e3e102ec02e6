"""A model's prediction, from which `results` makes the result for clients."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict, final

from datavector.data import InputWarning, Note


class ImageSource(TypedDict):
    """One image of a case.

    Attributes:
        image: the name of its file.
        frame: its number in that file, from 1; 0 if the file has only one image.
        is_ood: whether this image is out-of-distribution; None if the model has no OOD detector.
    """

    image: str
    frame: int
    is_ood: bool | None


class ImagePrediction(ImageSource):
    """One image of a case, with the probability of each class for this image alone."""

    probabilities: dict[str, float]


class DecisiveImage(ImageSource):
    """The image of a case that contributes most to a class. `share` is its pooling weight, from 0 to 1."""

    share: float


class AdjustedPrediction(TypedDict):
    """A prediction that is adjusted to how common each class is at the local hospital (its prevalence).

    Attributes:
        probabilities: by class; None for a finding of unknown prevalence.
        of: the population whose prevalence was used, such as "outpatients (100 patients)".
    """

    probabilities: dict[str, float | None]
    of: str


@final
class RawPrediction(TypedDict):
    """The prediction for one image or one case.

    Attributes:
        image: the input file or folder; absent from the server's responses.
        probabilities: the model's output, by class.
        calibrated: by class, the fraction of patients with such a probability who have the class. None for a class
            without a calibration, and None as a whole if no class has one.
        above: by class, the names of the thresholds that are reached; a class that reaches none is omitted. None for a
            class without thresholds, and None as a whole if no class has any.
        version: the model's version.
        untrained: the classes that the model never predicts, for lack of training data; absent if there are none. Their
            low probabilities rule nothing out.
        left_out: notes on the files and images that the model did not see.
        input_warnings: why the input may be unfit, such as a scout or a partial study; absent if there are none.
        confirmed: when the aggregator last confirmed that the model is not revoked; None if unknown. Only from the
            server.
        is_ood: whether the input is out-of-distribution. A case is OOD if at least half of its images are, or if an
            OOD image decides the result. None if the model has no OOD detector.
        decided_by: by class, the image that contributes most; only of case-level models.
        images: all images that the model saw, in order; only of case-level models.
        adjusted: the prevalence-adjusted prediction, if the local prevalence is known and the input is not OOD.
    """

    image: NotRequired[str]
    probabilities: dict[str, float]
    calibrated: dict[str, float | None] | None
    above: dict[str, list[str] | None] | None
    version: str
    untrained: NotRequired[list[str]]
    input_warnings: NotRequired[list[InputWarning]]
    left_out: NotRequired[Sequence[Note]]
    confirmed: NotRequired[str | None]
    is_ood: bool | None
    decided_by: NotRequired[dict[str, DecisiveImage]]
    images: NotRequired[list[ImagePrediction]]
    adjusted: NotRequired[AdjustedPrediction]


@final
class FailedPrediction(TypedDict):
    """An input file or folder (`image`) that could not be read or classified, with the reason."""

    image: str
    error: str


def with_warnings(prediction: RawPrediction, warnings: Sequence[InputWarning]) -> RawPrediction:
    """Return the prediction with these further `input_warnings`."""
    if not warnings:
        return prediction
    return {**prediction, "input_warnings": [*prediction.get("input_warnings", ()), *warnings]}
