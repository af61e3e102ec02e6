"""What rests on the roster's images: one of these states, which decides whether a training or a vector is kept.

    Untrained --> TrainingBegun --> Trained
                       |               |        a training image is excluded
                       v               v
                   Abandoned       Outdated

A new roster begins as Untrained.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Untrained:
    """No training has begun. Guests, and hospitals that only evaluate, stay here."""

    name: Literal["untrained"] = "untrained"


@dataclass(frozen=True)
class TrainingBegun:
    """The first training has begun, and has not ended."""

    name: Literal["training"] = "training"


@dataclass(frozen=True)
class Abandoned:
    """That training has lost an image. The next one needs a new roster."""

    name: Literal["abandoned"] = "abandoned"


@dataclass(frozen=True)
class Trained:
    """The first vector exists, and may be sent.

    Attributes:
        vector: its SHA-256.
        last_update: the aggregator's last update for which the agent has worked with these images; 0 if none.
    """

    vector: str
    last_update: int = 0
    name: Literal["trained"] = "trained"


@dataclass(frozen=True)
class Outdated:
    """The first vector contains an excluded image. It is never sent again, but the aggregator may keep it for now.

    Attributes:
        kept_for_update: any later update gets a new vector; 0 until the agent has heard of an update.
    """

    vector: str
    kept_for_update: int = 0
    name: Literal["outdated"] = "outdated"


RosterState = Untrained | TrainingBegun | Abandoned | Trained | Outdated


def after_check(state: RosterState, update: int, *, has_lost_training_image: bool) -> RosterState:
    """Return the state after a check during the aggregator's update of this number, which is 0 if it is unknown."""
    match state:
        case TrainingBegun() if has_lost_training_image:
            return Abandoned()
        case Trained(vector, last_update) if has_lost_training_image:
            return Outdated(vector, last_update or update)
        case Outdated(vector, 0):
            return Outdated(vector, update)
    return state
