"""The state of a running agent: one of these phases, with what is known in it.

    Starting --> TrainingDue --> Uploading --> Participating
                  ^    ^
    Preparing ----+    +--> Paused

A hospital with no vector to send goes from TrainingDue straight to Participating. Starting over leads from any phase
to Preparing. A withdrawal leads to StandingBy, and a rejoin from there to Preparing.
"""

from __future__ import annotations

from dataclasses import dataclass

from agent.consent.guard import Permit
from agent.training.finetune import TrainingInputs
from agent.training.image_watch import ImageWatch
from agent.transport.disclosure_ledger import Entry
from datavector.wire.v1.exchange_pb2 import VectorInfo


class Starting:
    """The preflight checks have not passed yet in this process."""


class Preparing:
    """The preflight checks run again, because the base model or the images may have changed."""


@dataclass(frozen=True)
class Prepared:
    """What the phases after the preflight checks have in common."""

    inputs: TrainingInputs


class TrainingDue(Prepared):
    """The first vector is to be trained, or taken from the state folder."""


class Paused(Prepared):
    """That training waits for `training.hours`."""


@dataclass(frozen=True)
class Uploading(Prepared):
    """The first vector, which was trained on the images of `permit`, is to be sent."""

    vector: VectorInfo
    permit: Permit


@dataclass(frozen=True)
class Participating(Prepared):
    """The agent evaluates and retrains when it is asked to.

    Attributes:
        vector: the announcement of the delivered first vector; empty if the hospital sends none.
        declined_retraining: the name of the request that the hospital's limits rule out, while it is repeated.
    """

    vector: VectorInfo
    watch: ImageWatch
    declined_retraining: str = ""


@dataclass(frozen=True)
class StandingBy:
    """After a withdrawal, the agent only polls: `until` a monotonic time, or until the ledger has new `decisions`."""

    until: float
    decisions: list[Entry]


Phase = Starting | Preparing | TrainingDue | Paused | Uploading | Participating | StandingBy
