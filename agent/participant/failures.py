"""What follows when a task raises an error: the table `RULES`, and the back-off."""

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

PAUSES_SECONDS = (1.0, 5.0, 15.0, *10 * [60.0], 600.0)  # the last is repeated
MAX_BRIEF_ATTEMPTS = 5
MAX_ABSENCE_SECONDS = 600.0  # of the images, before a container exits


class NotTrained(UsageError):
    """The hospital is only to evaluate, but lacks the vector that releases are compared with."""


class Activity(Enum):
    """A kind of task: its name in the log, and the words that precede its error there."""

    POLL = "the poll", "the aggregator could not be asked what is revoked"
    ERASURE = "the erasure", "the erasure will be retried"
    START = "the start", "the start will be retried"  # a process's first preflight checks
    CONTRIBUTION = "training", "the contribution will be retried"  # later checks; training and sending a first vector
    BASE_CHECK = "the check of the policy", "the policy's base model could not be checked"
    MOUNT_CHECK = "the check of the mounts", "the mounts could not be checked"
    SCAN = "the search for new images", "going on without new images"
    EVALUATION = "the evaluation", "the newest release could not be evaluated"
    RETRAINING = "retraining", "retraining will be retried"
    LOCAL_HEADS = "the local head", "the local head will be retried"
    PERSONALISATION = "the personalised model", "the personalised model will be retried"


class Task(NamedTuple):
    """Work that never waits. `subject` names what the aggregator has asked for; another one is tried at once."""

    activity: Activity
    run: Callable[[], None]
    subject: str = ""


class Reaction(Enum):
    """What the agent does after an error. Unless it exits, it goes on polling, and with its other tasks."""

    RETRY = auto()  # the same task after a pause, from the step at which it has stopped
    START_OVER = auto()  # the preflight checks after a pause; they keep all work that is still valid
    EXIT = auto()  # now, with the error
    PAUSE = auto()  # until the training hours begin; --once waits for them only in its first training
    STAND_BY = auto()  # until `datavector rejoin`
    # Only with --once:
    RETRY_BRIEFLY = auto()  # as RETRY, and after MAX_BRIEF_ATTEMPTS as FAIL
    FAIL = auto()  # exit with the error after the other tasks
    POSTPONE = auto()  # leave the task to the next run, and exit with 0


class Rule(NamedTuple):
    """A row of the table. Its last three columns are the agent's situations.

    Attributes:
        member: it keeps running, and the hospital has delivered a vector or a report at some time.
        newcomer: it keeps running, but has never delivered. Somebody is installing it, and should see an error.
        once: it runs with --once.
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

# The first matching row applies. A stop signal, and an error that is no DataVectorError or OSError, end the agent.
# ConsentUnknown and ImagesChanged are DataErrors, GpuBusy is a TryAgain, and NotReady and NotFound are Refused.
# In its container, the agent also exits if it needs new mounts: see `Retry.needs_new_mounts`.
# fmt: off
RULES = (
    #    task                   error                       member      newcomer    --once
    Rule(ANY,                   AlreadyWithdrawn,           STAND_BY,   STAND_BY,   EXIT),
    Rule(ANY,                   Interrupted,                PAUSE,      PAUSE,      PAUSE),  # the hours have ended
    Rule(ANY,                   RosterOutdated,             START_OVER, START_OVER, START_OVER),
    Rule(ANY,                   ImagesChanged,              RETRY,      RETRY,      RETRY),  # an export is running

    # Nobody watches a member's restart, as after a node drain. Other errors at a start mean wrong settings.
    Rule(Activity.START,        DataError | DiskError,      RETRY,      EXIT,       EXIT),
    Rule(Activity.START,        Exception,                  EXIT,       EXIT,       EXIT),

    Rule(Activity.CONTRIBUTION, WorkOutdated,               START_OVER, START_OVER, START_OVER),
    Rule(Activity.CONTRIBUTION, NotTrained,                 START_OVER, START_OVER, POSTPONE),
    Rule(Activity.CONTRIBUTION, GpuBusy,                    RETRY,      RETRY,      RETRY),
    Rule(Activity.CONTRIBUTION, TryAgain | Unreachable,     RETRY,      RETRY,      EXIT),
    Rule(Activity.CONTRIBUTION, CertificateError,           START_OVER, START_OVER, EXIT),
    Rule(Activity.CONTRIBUTION, NotFound,                   START_OVER, EXIT,       EXIT),  # the base model is gone
    Rule(Activity.CONTRIBUTION, ConsentUnknown,             RETRY,      EXIT,       EXIT),
    Rule(Activity.CONTRIBUTION, AggregatorError | DiskFull, RETRY,      EXIT,       EXIT),
    Rule(Activity.CONTRIBUTION, Exception,                  START_OVER, EXIT,       EXIT),

    # Polls, scans, evaluations, retrainings, local heads and personalised models
    Rule(ANY,                   WorkOutdated,               RETRY,      RETRY,      RETRY),
    Rule(ANY,                   ConsentUnknown,             RETRY,      EXIT,       FAIL),
    Rule(ANY,                   GpuBusy,                    RETRY,      RETRY,      RETRY_BRIEFLY),
    Rule(ANY,                   NotReady | NotFound,        RETRY,      RETRY,      POSTPONE),  # too early, or too late
    Rule(ANY,                   Exception,                  RETRY,      RETRY,      FAIL),
)
# fmt: on

CAUSES = (  # what the aggregator is told; an objection is no failure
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
    """The back-off of a task.

    Attributes:
        failures: in a row.
        seconds_left: how much longer the agent must sleep before the next attempt.
        absent_seconds: the pauses in a row after which the images could not be checked.
        error: the last one, if the reaction to it is FAIL.
        was_gpu_idle: whether the last attempt has failed on a GPU that no other program used.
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
        """A container sees neither a replaced folder, nor a share that the host has mounted after its start."""
        is_absent = isinstance(error, ConsentUnknown) and self.absent_seconds >= MAX_ABSENCE_SECONDS
        return is_absent or isinstance(error, StaleMount)

    def record(self, error: Exception, reaction: Reaction) -> None:
        cause = next(cause for kinds, cause in CAUSES if isinstance(error, kinds))
        if self.cause and not cause:  # an objection does not inherit the long pauses of a trouble that has ended
            self.failures = 0
        self.cause = cause
        self.seconds_left = PAUSES_SECONDS[min(self.failures, len(PAUSES_SECONDS) - 1)]
        self.failures += 1
        self.absent_seconds = self.absent_seconds + self.seconds_left if isinstance(error, ConsentUnknown) else 0
        if reaction is RETRY_BRIEFLY:
            reaction = RETRY if self.failures < MAX_BRIEF_ATTEMPTS else FAIL
        self.reaction = reaction
        self.error = error if reaction is FAIL else None
