"""The roster: the saved list of the images that the agent trains and evaluates on.

The agent writes a new roster before it trains from the base model. Images are removed from it, for example when a
patient withdraws consent, but none is ever added. New images wait for the next roster.

Tests: tests/agent/participant/test_objections.py, tests/released/test_state_folders.py.
"""

import logging
from collections.abc import Set
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from agent import migrations
from agent.consent.roster_state import Outdated, RosterState, Trained, TrainingBegun, Untrained
from agent.consent.samples import Sample
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.utils.fs import atomic_write

logger = logging.getLogger(__name__)

TRAINING_SPLITS = ("train", "val")
ALL_SPLITS = (*TRAINING_SPLITS, "test")


class Roster(BaseModel):
    """The list of the images that the agent trains and evaluates on, as stored in `roster.json`.

    Before each use, a consent check compares this list with the hospital's current data.

    Attributes:
        samples: one entry per image, or per case if the model reads several images together. They are in training
            order, because a checkpoint can be resumed only with the same order.
        base: the digest of the base model; "" if no list has been saved yet.
        settings: a digest of the settings that affect the trained vector.
        data: the settings `data` when the agent last read its images. They are saved so that other `datavector`
            commands can check consent in the same way.
        training_size, training_classes: the size and the classes of the training split when the list was made. Classes
            with too few patients to train on are left out.
        unread: the pixel digests of the images that could not be read during the training from the base model. They
            stay unused until the agent makes a new list.
        unknown_files: a digest of each new or rewritten file that the last consent check could not read.
        stray_file_count: how many of those files matched no known image; see `agent.consent.unreadable_files`.
    """

    model_config = ConfigDict(frozen=True)

    format: Literal["datavector-roster/2"] = "datavector-roster/2"
    state: RosterState = Field(default=Untrained(), discriminator="name")
    samples: tuple[Sample, ...] = ()
    base: str = ""
    settings: str = ""
    data: dict[str, Any] = {}
    training_size: int = 0
    training_classes: tuple[str, ...] = ()
    unread: frozenset[str] = frozenset()
    unknown_files: frozenset[str] = frozenset()
    stray_file_count: int = 0

    @classmethod
    def read(cls, state: StateFolder) -> Roster:
        """Read the list of the images in use from `roster.json`.

        Return an empty roster if the file is missing, damaged or out of date. It is out of date if its `vector` is set,
        but is not the hospital's latest vector from the base model (`announced`).
        """
        try:
            roster = cls.model_validate_json(migrations.upgrade_roster(state.roster.read_bytes()))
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

    @property
    def removed_settings(self) -> list[str]:
        """The names in `data` that are no settings any more."""
        return sorted(self.data.keys() - Data.model_fields.keys())

    @property
    def nearest_data(self) -> Data:
        """Today's settings that come nearest to `data`, which they equal unless there are `removed_settings`."""
        return Data.model_validate(migrations.upgrade_settings(self.data))

    def images(self, splits: tuple[str, ...]) -> list[object]:
        """Return the digests of the images in `splits`.

        Comparing two results shows whether an image was removed or edited in between.
        """
        return [sample.images for sample in self.samples if sample.split in splits and sample.pixels]


def record_training(state: StateFolder, unread: Set[str]) -> None:
    """Note in `roster.json` (the list of the images in use) that training from the base model has begun.

    `unread` holds the pixel digests of the images that the training skips because of read errors.
    """
    roster = Roster.read(state)
    updated = roster.model_copy(update={"state": TrainingBegun(), "unread": roster.unread | unread})
    if roster.base and updated != roster:
        updated.write(state)


def record_vector(state: StateFolder, sha256: str) -> None:
    """Note in `roster.json` (the list of the images in use) that training on them produced the vector `sha256`."""
    roster = Roster.read(state)
    if roster.base and roster.vector != sha256:
        roster.model_copy(update={"state": Trained(sha256)}).write(state)
