"""The phases of a running agent. Each phase is a class, whose fields hold what the agent knows in that phase.

    Starting --> TrainingDue --> Uploading --> Participating
                  ^    ^
    Preparing ----+    +--> Paused

The "first vector" is the one that the hospital trains from the base model. A hospital with no vector to send goes from
TrainingDue straight to Participating. Starting over leads from any phase to Preparing. The hospital's withdrawal leads
to StandingBy. If the hospital rejoins, the agent goes on to Preparing.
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
    """The next step is to train a vector from the base model, or to reuse a finished one from the state folder."""


class Paused(Prepared):
    """The first vector still has to be trained, but the agent waits until `training.hours` begin."""


@dataclass(frozen=True)
class Uploading(Prepared):
    """The first vector is trained, and must be uploaded next.

    `permit` is the result of the consent check before the training, and lists the images that passed. Their consent is
    checked again before the upload.
    """

    vector: VectorInfo
    permit: Permit


@dataclass(frozen=True)
class Participating(Prepared):
    """The agent has delivered its first vector, if it sends one. It now evaluates and retrains on request.

    Attributes:
        vector: the metadata of the delivered vector, such as its digest and image counts; empty if the hospital sends
            no vector.
        declined_retraining: the name of a retraining request that the agent has declined, or "". The agent ignores that
            request when later polls repeat it.
    """

    vector: VectorInfo
    watch: ImageWatch
    declined_retraining: str = ""


@dataclass(frozen=True)
class StandingBy:
    """The hospital has withdrawn, so the agent neither trains nor evaluates, but keeps polling.

    `decisions` holds the hospital's withdrawals and rejoins so far. The agent runs the preflight checks again when the
    ledger records another one, or when `time.monotonic()` passes `until`.
    """

    until: float
    decisions: list[Entry]


Phase = Starting | Preparing | TrainingDue | Paused | Uploading | Participating | StandingBy
