"""The states of a roster, which say how far training on its images has got, and whether the result may be used.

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
    """No training has begun on this roster. Guests, and hospitals that only evaluate, never leave this state."""

    name: Literal["untrained"] = "untrained"


@dataclass(frozen=True)
class TrainingBegun:
    """The first training on this roster has begun, but has not produced a vector yet."""

    name: Literal["training"] = "training"


@dataclass(frozen=True)
class Abandoned:
    """A training image was excluded before the first training finished. The next training needs a new roster."""

    name: Literal["abandoned"] = "abandoned"


@dataclass(frozen=True)
class Trained:
    """The first vector has been trained on this roster, and may be sent.

    Attributes:
        vector: the vector's SHA-256.
        last_update: the number of the latest update (the aggregator's cycle of merging and retraining) in which the
            agent has used these images; 0 if there is none.
    """

    vector: str
    last_update: int = 0
    name: Literal["trained"] = "trained"


@dataclass(frozen=True)
class Outdated:
    """An image was excluded after the first vector had been trained on it.

    The agent never sends that vector again. If the aggregator already has it, it stays in use until it is replaced.

    Attributes:
        kept_for_update: the number of the last update (the aggregator's cycle of merging and retraining) that may use
            this vector. For a later update, the agent trains a new one. It is 0 until the agent learns the number.
    """

    vector: str
    kept_for_update: int = 0
    name: Literal["outdated"] = "outdated"


RosterState = Untrained | TrainingBegun | Abandoned | Trained | Outdated


def after_check(state: RosterState, update: int, *, has_lost_training_image: bool) -> RosterState:
    """Return the roster's next state after a consent check.

    `update` is the number of the aggregator's latest cycle of merging and retraining, or 0 if it is unknown.
    """
    match state:
        case TrainingBegun() if has_lost_training_image:
            return Abandoned()
        case Trained(vector, last_update) if has_lost_training_image:
            return Outdated(vector, last_update or update)
        case Outdated(vector, 0):
            return Outdated(vector, update)
    return state
