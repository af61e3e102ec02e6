"""The roster: the list of images that the agent works with.

The agent makes a roster before it trains a first vector (a vector that starts from the base model). Excluded images are
removed from the roster, but no image is ever added. New images wait for the next roster.

Tests: tests/agent/participant/test_objections.py, tests/released/test_state_folders.py.
"""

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
    """The images that the agent currently works with, and their splits, as stored in `roster.json`.

    Attributes:
        samples: the images or cases, in training order. A checkpoint can be resumed only with the same order.
        legacy_samples: the samples of a roster that version 0.19 wrote. The first consent check converts them to
            `samples`.
        base: the digest of the base model; "" if there is no roster yet.
        settings: a digest of the settings that affect the vector.
        data, is_guest: the values of the `data` settings and of `privacy.as_guest` when the agent last read its images.
            Other commands need them to check consent before they write an offline bundle.
        training_size, training_classes: the size and the classes of the training split when the roster was written.
            Classes with too few patients to train on are left out.
        unread: the pixel digests of the images that the first training had to skip because of a read error. They stay
            unused until the agent makes a new roster.
        unknown_files: a digest of each new or rewritten file that the last consent check could not read.
        stray_file_count: how many of those files matched no image; see `agent.consent.unreadable_files`.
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
        """Read the roster (the list of images that the agent works with) from the state folder.

        Return an empty roster if the file is missing or damaged. Also return an empty roster if the stored one names a
        different vector than the state folder's announcement. That happens after a rollback, when an older agent trains
        a new vector without updating the roster.
        """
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
        """The SHA-256 of the vector that was trained from the base model on these images; "" if there is none yet."""
        return self.state.vector if isinstance(self.state, Trained | Outdated) else ""

    def images(self, splits: tuple[str, ...]) -> list[object]:
        """Return the digests of the images in these splits, for comparison with those of a later check.

        The result changes if an image is excluded, is edited, or leaves these splits.
        """
        return [sample.images for sample in self.samples if sample.split in splits and sample.pixels]


def record_training(state: StateFolder, unread: Set[str]) -> None:
    """Record in `roster.json` that the first training on its images has begun.

    `unread` holds the pixel digests of the images that the training has to skip because of read errors.
    """
    roster = Roster.read(state)
    updated = roster.model_copy(update={"state": TrainingBegun(), "unread": roster.unread | unread})
    if roster.base and updated != roster:
        updated.write(state)


def record_vector(state: StateFolder, sha256: str) -> None:
    """Record in `roster.json` that the first training on its images has finished, and produced the vector `sha256`."""
    roster = Roster.read(state)
    if roster.base and roster.vector != sha256:
        roster.model_copy(update={"state": Trained(sha256)}).write(state)
