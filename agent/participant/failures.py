"""The agent's tasks, and the back-off of those that have failed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from datavector.errors import ArtifactError, DataError, DiskFull, GpuBusy, InternalError, Refused, TryAgain, Unreachable
from datavector.wire.causes import Cause

PAUSES_SECONDS = (1.0, 5.0, 15.0, *10 * [60.0], 600.0)  # the last is repeated
TRANSIENT_ERRORS = (DiskFull, InternalError, Refused, TryAgain, Unreachable)  # nothing is wrong with the work itself
RETRYABLE_ERRORS = (ArtifactError, *TRANSIENT_ERRORS)  # a later poll may succeed, or return another release
CAUSES = (
    (DataError, Cause.IMAGES),
    ((DiskFull, OSError), Cause.DISK),
    (GpuBusy, Cause.GPU),
    (TRANSIENT_ERRORS, Cause.AGGREGATOR),
)


class Activity(Enum):
    """A kind of task: its name in the log, and the words that precede its error there."""

    POLL = "the poll", "the aggregator could not be asked what is revoked"
    CONTRIBUTION = "training", "the contribution will be retried"
    BASE_CHECK = "the check of the policy", "the policy's base model could not be checked"
    SCAN = "the search for new images", "going on without new images"
    EVALUATION = "the evaluation", "the newest release could not be evaluated"
    RETRAINING = "retraining", "retraining will be retried"
    LOCAL_HEADS = "the local head", "the local head will be retried"


class Task(NamedTuple):
    """Work that never waits. `subject` names what the aggregator has asked for; another one is tried at once."""

    activity: Activity
    run: Callable[[], None]
    subject: str = ""


@dataclass
class Retry:
    """The back-off of a task.

    Attributes:
        failures: in a row.
        seconds_left: how much longer the agent must sleep before the next attempt.
        was_gpu_idle: whether the last attempt has failed on a GPU that no other program used.
    """

    subject: str
    cause: Cause = Cause.OTHER
    failures: int = 0
    seconds_left: float = 0
    was_gpu_idle: bool = False

    def record(self, error: Exception) -> None:
        self.cause = next((cause for kinds, cause in CAUSES if isinstance(error, kinds)), Cause.OTHER)
        self.seconds_left = PAUSES_SECONDS[min(self.failures, len(PAUSES_SECONDS) - 1)]
        self.failures += 1
