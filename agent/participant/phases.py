"""The phases of a running agent. Each phase is a class, whose fields hold what the agent knows in that phase.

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
    """The preflight checks must run again, because the base model or the images may have changed."""


@dataclass(frozen=True)
class Prepared:
    """The base class of the phases that follow the preflight checks. `inputs` holds the results of those checks."""

    inputs: TrainingInputs


class TrainingDue(Prepared):
    """The agent must train its first vector next, or reuse a finished one from the state folder."""


class Paused(Prepared):
    """The first vector still has to be trained, but the agent waits until `training.hours` begin."""


@dataclass(frozen=True)
class Uploading(Prepared):
    """The first vector is trained, and must be uploaded next.

    `permit` lists the images that it was trained on, whose consent is checked again before the upload.
    """

    vector: VectorInfo
    permit: Permit


@dataclass(frozen=True)
class Participating(Prepared):
    """The agent has delivered its first vector, if it sends one. It now evaluates and retrains on request.

    Attributes:
        vector: the announcement of the delivered first vector; empty if the hospital sends none.
        declined_retraining: the name of a retraining request that the agent has declined, kept so that the agent
            ignores the request when later polls repeat it; "" if there is none.
    """

    vector: VectorInfo
    watch: ImageWatch
    declined_retraining: str = ""


@dataclass(frozen=True)
class StandingBy:
    """The hospital has withdrawn, so the agent neither trains nor evaluates, but keeps polling.

    It starts over when `time.monotonic()` passes `until`, or when the ledger's withdrawals and rejoins differ from
    `decisions`.
    """

    until: float
    decisions: list[Entry]


Phase = Starting | Preparing | TrainingDue | Paused | Uploading | Participating | StandingBy
