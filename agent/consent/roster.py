"""The roster: the images that the agent works with, from one first vector to the next. It only ever loses images."""

from __future__ import annotations

import logging
from collections.abc import Set
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from agent.compat.roster import LegacySample, upgrade_fields
from agent.consent.roster_state import Outdated, RosterState, Trained, TrainingBegun, Untrained
from agent.consent.samples import Sample
from agent.state_folder import StateFolder
from datavector.utils.fs import atomic_write

logger = logging.getLogger(__name__)

TRAINING_SPLITS = ("train", "val")
ALL_SPLITS = (*TRAINING_SPLITS, "test")


class Roster(BaseModel):
    """The content of `roster.json`.

    Attributes:
        samples: in the order in which they are trained on, which a checkpoint depends on.
        legacy_samples: those of 0.19, in their place, until the first check has found them.
        base: the digest of the base model; "" if there is no roster yet.
        settings: a digest of the settings that shape a vector.
        data, is_guest: how the agent has last read its images, for the other commands that write offline bundles.
        training_size, training_classes: what the training split had at first, without suppressed classes.
        unread: the pixels that a read error has kept out of the first training. They wait, as new images do.
        unknown_files, stray_file_count: as of the last check; see `agent.consent.unreadable_files`.
    """

    model_config = ConfigDict(frozen=True)

    format: Literal["datavector-roster/2"] = "datavector-roster/2"
    state: RosterState = Field(default=Untrained(), discriminator="name")
    samples: tuple[Sample, ...] = ()
    legacy_samples: tuple[LegacySample, ...] = ()
    base: str = ""
    settings: str = ""
    data: dict[str, Any] = {}
    is_guest: bool = False
    training_size: int = 0
    training_classes: tuple[str, ...] = ()
    unread: frozenset[str] = frozenset()
    unknown_files: frozenset[str] = frozenset()
    stray_file_count: int = 0

    @classmethod
    def read(cls, state: StateFolder) -> Roster:
        """Return an empty roster if the file is missing or damaged, or if an older agent has trained since."""
        try:
            content = state.roster.read_bytes()
            upgraded = upgrade_fields(content)
            roster = cls.model_validate(upgraded) if upgraded else cls.model_validate_json(content)
        except FileNotFoundError:
            return cls()
        except ValueError:
            logger.warning("%s cannot be read and is recreated", state.roster)
            return cls()
        announced = state.read_announcement()
        return roster if roster.vector in ("", announced.sha256) else cls()

    def write(self, state: StateFolder) -> None:
        with atomic_write(state.roster, mode=0o600) as file:
            file.write(self.model_dump_json().encode())

    @property
    def vector(self) -> str:
        """The SHA-256 of the first vector; "" before there is one."""
        return self.state.vector if isinstance(self.state, Trained | Outdated) else ""

    def images(self, splits: tuple[str, ...]) -> list[object]:
        """What work on these splits has read. It changes if an image is excluded or edited, or leaves its split."""
        return [sample.images for sample in self.samples if sample.split in splits and sample.pixels]


def record_training(state: StateFolder, unread: Set[str]) -> None:
    """Note that the roster's first training has begun, without these pixels."""
    roster = Roster.read(state)
    updated = roster.model_copy(update={"state": TrainingBegun(), "unread": roster.unread | unread})
    if roster.base and updated != roster:
        updated.write(state)


def record_vector(state: StateFolder, sha256: str) -> None:
    """Note that the roster's first training has ended with this vector."""
    roster = Roster.read(state)
    if roster.base and roster.vector != sha256:
        roster.model_copy(update={"state": Trained(sha256)}).write(state)
