"""What a model is asked about a study, and says."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from datavector.artifacts.base_model import Input
from datavector.data import Picture


class Asked(NamedTuple):
    """An answer, and what it is about.

    Attributes:
        said: as `datavector.release.predict.predict` describes it.
        pictures: of a case in the order of `said["pictures"]`; else the only one.
    """

    said: Mapping[str, Any]
    pictures: Sequence[Picture]

    def decisive(self, label: str) -> Picture:
        """The picture on which the answer about a class rests most."""
        if "pictures" not in self.said:
            return self.pictures[0]
        wanted = [self.said["decided_by"][label][name] for name in ("image", "frame")]
        names = [[each["image"], each["frame"]] for each in self.said["pictures"]]
        return self.pictures[names.index(wanted)]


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
        return str(self.asked[0].said["version"])
