"""The phases of a running agent. Each phase is a class, whose fields hold what the agent knows in that phase.

    Starting --> TrainingDue --> Uploading --> Participating
                  ^    ^
    Preparing ----+    +--> Paused

Not shown in the diagram:

- A hospital with nothing to upload goes from TrainingDue straight to Participating.
- The agent returns to Preparing when it must start over, for example because its images have changed.
- If the hospital withdraws, the agent goes to StandingBy. If the hospital rejoins, the agent goes on to Preparing.
"""

from dataclasses import dataclass

from agent.consent.guard import Permit
from agent.training.finetune import TrainingInputs
from agent.training.image_watch import ImageWatch
from agent.transport.disclosure_ledger import Entry
from datavector.wire.causes import Cause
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
    """The agent still has to fine-tune the base model, but waits for the daily time window `training.hours`."""


@dataclass(frozen=True)
class Uploading(Prepared):
    """The agent has fine-tuned the base model, and must now upload the resulting vector.

    `permit` lists the images that had consent before the training. Their consent is checked again before the upload.
    """

    vector: VectorInfo
    permit: Permit


@dataclass(frozen=True)
class Participating(Prepared):
    """The agent's initial training and upload are done or not needed. It now evaluates and retrains on request.

    Attributes:
        vector: the metadata of the uploaded vector, such as its digest and image counts; empty if there is none.
        declined_retraining: the name of a retraining request that the agent has declined, or "". The agent ignores that
            request if the aggregator repeats it.
    """

    vector: VectorInfo
    watch: ImageWatch
    declined_retraining: str = ""


@dataclass(frozen=True)
class StandingBy:
    """The hospital has yet to rejoin, so the agent only polls, and neither trains nor evaluates.

    Attributes:
        cause: what the aggregator is told.
        until: the `monotonic()` value at which the agent checks again whether it may take part.
        decisions: the hospital's withdrawals and rejoins before this phase began. If the hospital makes another, the
            agent checks without waiting for `until`.
    """

    cause: Cause
    until: float
    decisions: list[Entry]


Phase = Starting | Preparing | TrainingDue | Paused | Uploading | Participating | StandingBy
