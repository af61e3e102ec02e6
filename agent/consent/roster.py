"""The roster: the images that the agent works with, from one first vector to the next. It only ever loses images."""

from __future__ import annotations

import logging
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, ValidationError

from agent.consent.samples import Sample
from agent.state_folder import StateFolder, read_stored
from datavector.utils.fs import atomic_write
from datavector.wire.v1.exchange_pb2 import VectorInfo

logger = logging.getLogger(__name__)

TRAINING_SPLITS = ("train", "val")
ALL_SPLITS = (*TRAINING_SPLITS, "test")


class Roster(BaseModel):
    """The content of `roster.json`.

    Attributes:
        samples: in the order in which they are trained on, which a checkpoint depends on.
        base: the digest of the base model; "" if there is no roster yet.
        settings: a digest of the settings that shape a vector.
        data, is_guest: how the agent has last read its images, for the other commands that write offline bundles.
        training_size, training_classes: what the training split had at first, without suppressed classes.
        is_training: whether the first training has begun, and has not ended.
        vector: the SHA-256 of its result; "" until then.
        has_lost_training_images: whether an image of that training is excluded.
        update: the aggregator's last update for which the agent has worked with all these images, or else the one in
            which it noticed their loss; 0 if that is unknown.
        has_replaced_files: whether a file has other content now, under the same name and patient.
    """

    model_config = ConfigDict(frozen=True)

    format: Literal["datavector-roster/1"] = "datavector-roster/1"
    samples: tuple[Sample, ...] = ()
    base: str = ""
    settings: str = ""
    data: dict[str, Any] = {}
    is_guest: bool = False
    training_size: int = 0
    training_classes: tuple[str, ...] = ()
    is_training: bool = False
    vector: str = ""
    has_lost_training_images: bool = False
    update: int = 0
    has_replaced_files: bool = False

    @classmethod
    def read(cls, state: StateFolder) -> Roster:
        """Return an empty roster if the file is missing or damaged, or if an older agent has trained since."""
        try:
            roster = cls.model_validate_json(state.roster.read_bytes())
        except FileNotFoundError:
            return cls()
        except ValidationError:
            logger.warning("%s cannot be read and is recreated", state.roster)
            return cls()
        announced = read_stored(state.announcement, VectorInfo()) or VectorInfo()
        return roster if roster.vector in ("", announced.sha256) else cls()

    def write(self, state: StateFolder) -> None:
        with atomic_write(state.roster, mode=0o600) as file:
            file.write(self.model_dump_json().encode())

    @property
    def has_training(self) -> bool:
        """Whether a first training, finished or not, rests on these images."""
        return self.is_training or bool(self.vector)

    def files(self, splits: tuple[str, ...]) -> list[tuple[str, str]]:
        """The names and stamps of these splits' samples, which change if one is excluded, renamed or written again."""
        return [(sample.name, sample.stamp) for sample in self.samples if sample.split in splits]


def record_training(state: StateFolder, *, vector: str = "") -> None:
    """Note that the roster's first training has begun, or that it has ended with `vector`."""
    roster = Roster.read(state)
    updated = roster.model_copy(update={"is_training": not vector, "vector": vector})
    if roster.base and updated != roster:
        updated.write(state)
