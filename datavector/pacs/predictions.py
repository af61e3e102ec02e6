"""What a model is asked about a study, and says."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypedDict, final

from datavector.artifacts.base_model import Input
from datavector.data import Picture
from datavector.release.prediction_types import Prediction


@final
class NoPrediction(TypedDict):
    """The reason (`error`) why a model's `version` has no prediction for a study. It never names a file."""

    error: str
    version: str


class Asked(NamedTuple):
    """An answer, and what it is about.

    Attributes:
        said: the prediction, or the reason why there is none.
        pictures: of a case in the order of `said["pictures"]`; else the only one.
    """

    said: Prediction | NoPrediction
    pictures: Sequence[Picture]

    def decisive(self, label: str) -> Picture:
        """The picture on which the answer about a class rests most."""
        if "error" in self.said or "pictures" not in self.said:
            return self.pictures[0]
        decisive = self.said["decided_by"][label]
        sources = [(image["image"], image["frame"]) for image in self.said["pictures"]]
        return self.pictures[sources.index((decisive["image"], decisive["frame"]))]


class Answered(NamedTuple):
    """A model's answers about a study: one if it answers about cases, else one for each picture.

    Attributes:
        input: how the model sees images.
        unreadable: the number of images that the model should have seen, and that could not be decoded.
    """

    asked: Sequence[Asked]
    input: Input
    unreadable: int = 0

    @property
    def version(self) -> str:
        """The model's."""
        return self.asked[0].said["version"]
