"""The states of a roster (the list of images that the agent works with).

    Untrained --> TrainingBegun --> Trained
                       |               |        a training image is excluded
                       v               v
                   Abandoned       Outdated

A new roster begins as Untrained. The state says how far training has got, and whether the vector may be sent.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Untrained:
    """No training has begun on these images.

    A hospital that never trains stays in this state. It may only evaluate models, or be a guest, which sends only
    differentially private statistics.
    """

    name: Literal["untrained"] = "untrained"


@dataclass(frozen=True)
class TrainingBegun:
    """The first training on these images has begun, but has not produced a vector yet."""

    name: Literal["training"] = "training"


@dataclass(frozen=True)
class Abandoned:
    """A training image was excluded before the first training finished.

    Before the next training, the agent must choose its images anew.
    """

    name: Literal["abandoned"] = "abandoned"


@dataclass(frozen=True)
class Trained:
    """A vector has been trained on these images, starting from the base model. It may be sent.

    Attributes:
        vector: the vector's SHA-256.
        last_update: the number of the latest update in which the agent has used these images; 0 if there is none. An
            update is one cycle of merging and retraining at the aggregator.
    """

    vector: str
    last_update: int = 0
    name: Literal["trained"] = "trained"


@dataclass(frozen=True)
class Outdated:
    """A vector was trained on these images, and one of its training images was excluded afterwards.

    The agent never sends that vector again. If the aggregator already has it, it stays in use until it is replaced.

    Attributes:
        kept_for_update: the number of the last update that may use this vector; 0 while that number is unknown. An
            update is one cycle of merging and retraining at the aggregator. For a later update, the agent trains a new
            vector.
    """

    vector: str
    kept_for_update: int = 0
    name: Literal["outdated"] = "outdated"


RosterState = Untrained | TrainingBegun | Abandoned | Trained | Outdated


def after_check(state: RosterState, update: int, *, has_lost_training_image: bool) -> RosterState:
    """Return the state that follows `state` after a consent check.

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
