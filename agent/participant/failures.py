"""Defines how the agent reacts when a task raises an error.

The table `RULES` chooses the reaction, and `Retry` computes the pause before the next attempt. `loop` applies them.

Tests: tests/agent/participant/test_recovery.py, tests/agent/histories/test_agent_histories.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from types import UnionType
from typing import NamedTuple

from agent.consent.errors import ConsentUnknown, RosterOutdated, StaleMount, WorkOutdated
from datavector.errors import (
    AlreadyWithdrawn,
    CertificateError,
    DataError,
    DiskFull,
    GpuBusy,
    ImagesChanged,
    InternalError,
    Interrupted,
    NotFound,
    NotReady,
    Refused,
    TryAgain,
    Unreachable,
    UsageError,
)
from datavector.wire.causes import Cause

# The pause after the first, second, ... failure in a row. Further failures all get the last value.
PAUSES_SECONDS = (1.0, 5.0, 15.0, *10 * [60.0], 600.0)
MAX_BRIEF_ATTEMPTS = 5
# In a container, the agent exits if its images stay unreadable for this long. The container then restarts, which mounts
# the image folder again.
MAX_ABSENCE_SECONDS = 600.0


class NotTrained(UsageError):
    """The agent may only evaluate, but it has never trained a vector for this base model, or has lost that vector.

    An evaluation needs the vector, because it compares each release with the hospital's own model.
    """


class Activity(Enum):
    """The kinds of task that the agent runs.

    Each value is a pair of texts for the log: the task's name, and the phrase that introduces the task's errors.
    """

    POLL = "the poll", "the aggregator could not be asked what is revoked"
    ERASURE = "the erasure", "the erasure will be retried"
    START = "the start", "the start will be retried"  # the first run of the preflight checks in this process
    # Training a vector from the base model, and uploading it. This includes any later run of the preflight checks.
    CONTRIBUTION = "training", "the contribution will be retried"
    BASE_CHECK = "the check of the policy", "the policy's base model could not be checked"
    MOUNT_CHECK = "the check of the mounts", "the mounts could not be checked"
    SCAN = "the search for new images", "going on without new images"
    EVALUATION = "the evaluation", "the newest release could not be evaluated"
    RETRAINING = "retraining", "retraining will be retried"
    LOCAL_HEADS = "the local head", "the local head will be retried"
    PERSONALISATION = "the personalised model", "the personalised model will be retried"


class Task(NamedTuple):
    """One piece of work for the agent's loop. If it cannot proceed, it raises an error instead of waiting.

    `subject` names what the aggregator has asked for, such as the version to evaluate. After a failure, the task pauses
    before it tries the same subject again. A different subject is tried at once.
    """

    activity: Activity
    run: Callable[[], None]
    subject: str = ""


class Reaction(Enum):
    """What the agent does after a task has failed. Unless it exits, it keeps polling and running its other tasks."""

    RETRY = auto()  # after a pause, run the same task again from the step that failed
    START_OVER = auto()  # after a pause, go back to the preflight checks; work that is still valid is kept
    EXIT = auto()  # exit at once with the error
    # Wait until `training.hours` begin. With --once, the agent waits only if it has to train from the base model and
    # upload before it can go on. A retraining that the aggregator has requested is left to the next run.
    PAUSE = auto()
    STAND_BY = auto()  # do no training or evaluation until the hospital runs `datavector rejoin`
    # The remaining reactions occur only with --once.
    RETRY_BRIEFLY = auto()  # retry as with RETRY, but after MAX_BRIEF_ATTEMPTS failures give up as with FAIL
    FAIL = auto()  # finish the other tasks, and then exit with the error
    POSTPONE = auto()  # leave the task to the next run, and exit with code 0


class Rule(NamedTuple):
    """One row of `RULES`: how the agent reacts when the task `activity` raises one of `errors`.

    Attributes:
        member: the reaction without --once, if the agent has delivered a vector or an evaluation report before.
        newcomer: the reaction without --once, if the agent has never delivered anything. Somebody is probably
            installing it, and should see the error at once.
        once: the reaction of an agent that runs with --once.
    """

    activity: Activity | None
    errors: type[Exception] | UnionType
    member: Reaction
    newcomer: Reaction
    once: Reaction


RETRY = Reaction.RETRY
START_OVER = Reaction.START_OVER
EXIT = Reaction.EXIT
PAUSE = Reaction.PAUSE
STAND_BY = Reaction.STAND_BY
RETRY_BRIEFLY = Reaction.RETRY_BRIEFLY
FAIL = Reaction.FAIL
POSTPONE = Reaction.POSTPONE
ANY = None
AggregatorError = InternalError | Refused | TryAgain | Unreachable
DiskError = DiskFull | OSError

# The first row that matches the task and the error applies. Two things bypass the table and end the agent: a stop
# signal, and an error that is neither a DataVectorError nor an OSError.
# Rows match subclasses too: ConsentUnknown and ImagesChanged are DataErrors, GpuBusy is a TryAgain, and NotReady and
# NotFound are subclasses of Refused.
# In a container, the agent also exits if its data must be mounted again: see `Retry.needs_new_mounts`.
# fmt: off
RULES = (
    #    task                   error                       member      newcomer    --once
    Rule(ANY,                   AlreadyWithdrawn,           STAND_BY,   STAND_BY,   EXIT),
    Rule(ANY,                   Interrupted,                PAUSE,      PAUSE,      PAUSE),  # training.hours have ended
    Rule(ANY,                   RosterOutdated,             START_OVER, START_OVER, START_OVER),
    Rule(ANY,                   ImagesChanged,              RETRY,      RETRY,      RETRY),  # files are being rewritten

    # An agent that has delivered before may restart unattended, for example after a node drain. So it retries if its
    # data or disk are not ready. Any other error at start-up points to wrong settings.
    Rule(Activity.START,        DataError | DiskError,      RETRY,      EXIT,       EXIT),
    Rule(Activity.START,        Exception,                  EXIT,       EXIT,       EXIT),

    Rule(Activity.CONTRIBUTION, WorkOutdated,               START_OVER, START_OVER, START_OVER),
    Rule(Activity.CONTRIBUTION, NotTrained,                 START_OVER, START_OVER, POSTPONE),
    Rule(Activity.CONTRIBUTION, GpuBusy,                    RETRY,      RETRY,      RETRY),
    Rule(Activity.CONTRIBUTION, TryAgain | Unreachable,     RETRY,      RETRY,      EXIT),
    Rule(Activity.CONTRIBUTION, CertificateError,           START_OVER, START_OVER, EXIT),
    # The aggregator no longer has the base model.
    Rule(Activity.CONTRIBUTION, NotFound,                   START_OVER, EXIT,       EXIT),
    Rule(Activity.CONTRIBUTION, ConsentUnknown,             RETRY,      EXIT,       EXIT),
    Rule(Activity.CONTRIBUTION, AggregatorError | DiskFull, RETRY,      EXIT,       EXIT),
    Rule(Activity.CONTRIBUTION, Exception,                  START_OVER, EXIT,       EXIT),

    # The remaining rows cover all other tasks, such as polls, evaluations and retrainings.
    Rule(ANY,                   WorkOutdated,               RETRY,      RETRY,      RETRY),
    Rule(ANY,                   ConsentUnknown,             RETRY,      EXIT,       FAIL),
    Rule(ANY,                   GpuBusy,                    RETRY,      RETRY,      RETRY_BRIEFLY),
    # The aggregator is not ready yet, or no longer has what the task asks for.
    Rule(ANY,                   NotReady | NotFound,        RETRY,      RETRY,      POSTPONE),
    Rule(ANY,                   Exception,                  RETRY,      RETRY,      FAIL),
)
# fmt: on

# For each kind of error, the cause of failure that the agent reports to the aggregator. The first matching row applies.
# The errors in the first row only mean that images were excluded or changed. That is no failure, so the cause is "".
CAUSES = (
    (WorkOutdated | RosterOutdated | ImagesChanged, ""),
    (DataError, Cause.IMAGES),
    (DiskError, Cause.DISK),
    (GpuBusy, Cause.GPU),
    (AggregatorError, Cause.AGGREGATOR),
    (Exception, Cause.OTHER),
)


def find_rule(activity: Activity, error: Exception) -> Rule:
    return next(rule for rule in RULES if rule.activity in (ANY, activity) and isinstance(error, rule.errors))


@dataclass
class Retry:
    """The back-off state of a task that has failed.

    Attributes:
        failures: the number of failures in a row.
        seconds_left: how much longer the agent must sleep before the next attempt.
        absent_seconds: about how long the hospital's data have been unreadable. It is the sum of the pauses after
            consecutive ConsentUnknown errors.
        error: the last error, kept only if the agent must exit with it after its other tasks (Reaction.FAIL).
        was_gpu_idle: whether the last attempt failed although no other program was using the GPU.
    """

    subject: str
    reaction: Reaction = RETRY
    cause: str = ""
    failures: int = 0
    seconds_left: float = 0
    absent_seconds: float = 0
    error: Exception | None = None
    was_gpu_idle: bool = False

    def needs_new_mounts(self, error: Exception) -> bool:
        """Whether the error suggests that the container must restart to see the hospital's data.

        A running container does not see a folder that the host has replaced, or a share that the host mounted later.
        """
        is_absent = isinstance(error, ConsentUnknown) and self.absent_seconds >= MAX_ABSENCE_SECONDS
        return is_absent or isinstance(error, StaleMount)

    def record(self, error: Exception, reaction: Reaction) -> None:
        cause = next(cause for kinds, cause in CAUSES if isinstance(error, kinds))
        # The previous error was a real failure, but this one only means that images were excluded or changed (its cause
        # is empty). So restart the back-off at the shortest pause.
        if self.cause and not cause:
            self.failures = 0
        self.cause = cause
        self.seconds_left = PAUSES_SECONDS[min(self.failures, len(PAUSES_SECONDS) - 1)]
        self.failures += 1
        self.absent_seconds = self.absent_seconds + self.seconds_left if isinstance(error, ConsentUnknown) else 0
        if reaction is RETRY_BRIEFLY:
            reaction = RETRY if self.failures < MAX_BRIEF_ATTEMPTS else FAIL
        self.reaction = reaction
        self.error = error if reaction is FAIL else None
