"""The states of a roster, which is the list of images that the agent works with.

    Untrained --> TrainingBegun --> Trained
                       |               |        a training image is excluded
                       v               v
                   Abandoned       Outdated

A new roster begins as Untrained. The state says how far the training on its images has got, and whether the resulting
vector (weight difference) may be uploaded.
"""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Untrained:
    """No training has begun on the images that the agent has chosen.

    A hospital that never trains, such as one that only evaluates models, stays in this state.
    """

    name: Literal["untrained"] = "untrained"


@dataclass(frozen=True)
class TrainingBegun:
    """The agent has begun to fine-tune the base model on its chosen images, but has not finished."""

    name: Literal["training"] = "training"


@dataclass(frozen=True)
class Abandoned:
    """While the agent was fine-tuning the base model, the hospital excluded one of the training images.

    The agent must make a new list of images before it trains again.
    """

    name: Literal["abandoned"] = "abandoned"


@dataclass(frozen=True)
class Trained:
    """The agent has fine-tuned the base model on its chosen images, and may upload the resulting vector.

    Attributes:
        vector: the vector's SHA-256.
        last_update: the latest update in which the agent used these images, or 0 if there is none.
    """

    vector: str
    last_update: int = 0
    name: Literal["trained"] = "trained"


@dataclass(frozen=True)
class Outdated:
    """The agent has trained a vector, but the hospital has since excluded one of the training images.

    The agent never uploads that vector again. A copy that the aggregator already has stays in use until it is replaced.

    Attributes:
        kept_for_update: the last update that may use the vector, or 0 if not known yet. A later one gets a new vector.
    """

    vector: str
    kept_for_update: int = 0
    name: Literal["outdated"] = "outdated"


RosterState = Untrained | TrainingBegun | Abandoned | Trained | Outdated


def after_check(state: RosterState, update: int, *, has_lost_training_image: bool) -> RosterState:
    """Return the new `state`, after the agent has checked which of its images still have consent.

    `update` is the number of the aggregator's latest update, or 0 if it is unknown.
    """
    match state:
        case TrainingBegun() if has_lost_training_image:
            return Abandoned()
        case Trained(vector, last_update) if has_lost_training_image:
            return Outdated(vector, last_update or update)
        case Outdated(vector, 0):
            return Outdated(vector, update)
    return state
