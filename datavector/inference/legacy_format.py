"""The legacy format of `/predict`, `predict --format legacy` and `Release.predict`."""

from __future__ import annotations

from typing import NotRequired, TypedDict, cast, final

from datavector.inference.prediction_types import AdjustedPrediction, CommonFields, FailedPrediction, RawPrediction
from datavector.utils.released_keys import ReleasedKeys, swap_keys

RELEASED_KEYS: ReleasedKeys = {
    "decided_by.*": {"is_ood": "unfamiliar"},
    "images.*": {"is_ood": "unfamiliar"},
    "": {"is_ood": "unfamiliar", "images": "pictures", "adjusted": "here"},
}


class _Image(TypedDict):
    image: str
    frame: int
    unfamiliar: bool | None


class _ImagePrediction(_Image):
    probabilities: dict[str, float]


class _DecisiveImage(_Image):
    share: float


@final
class Prediction(CommonFields):
    """The prediction for one image or one case: a `RawPrediction` with the released keys."""

    unfamiliar: bool | None
    decided_by: NotRequired[dict[str, _DecisiveImage]]
    pictures: NotRequired[list[_ImagePrediction]]
    here: NotRequired[AdjustedPrediction | None]


def to_legacy(prediction: RawPrediction | FailedPrediction) -> Prediction | FailedPrediction:
    return cast(Prediction | FailedPrediction, swap_keys(prediction, RELEASED_KEYS))
