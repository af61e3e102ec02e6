"""Defines how the agent reacts when a task raises an error.

The table `RULES` chooses the reaction, and `Retry` computes the pause before the next attempt. `loop` applies them.

Tests: tests/agent/participant/test_recovery.py, tests/agent/histories/test_agent_histories.py.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from types import UnionType
from typing import NamedTuple

from agent.catalogue_file import PatientsUnknown
from agent.consent.errors import ConsentUnknown, RosterOutdated, StaleMount, WorkOutdated
from datavector.errors import (
    AlreadyWithdrawn,
    BaseModelError,
    CertificateError,
    DataError,
    DiskFull,
    GpuBusy,
    ImagesChanged,
    InternalError,
    Interrupted,
    NotFound,
    NotReady,
    NotRejoined,
    Refused,
    TryAgain,
    UnknownSetting,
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
    """The agent has no vector (its own fine-tuned weights) for the current base model, and is not allowed to train.

    The agent needs that vector to evaluate a released model, because it compares that model with its own.
    """


class Activity(Enum):
    """The kinds of task that the agent runs.

    Each value is a pair of texts for the log: the task's name, and the prefix of its error messages.
    """

    POLL = "the poll", "the aggregator could not be asked what is revoked"
    ERASURE = "the erasure", "the erasure will be retried"
    START = "the start", "the start will be retried"  # the checks of settings and data at start-up
    # Fine-tuning the base model and uploading the result. After START_OVER, this task also repeats the start-up checks.
    CONTRIBUTION = "training", "the contribution will be retried"
    BASE_CHECK = "the check of the policy", "the policy's base model could not be checked"
    MOUNT_CHECK = "the check of the mounts", "the mounts could not be checked"
    SCAN = "the search for new images", "going on without new images"
    EVALUATION = "the evaluation", "the newest release could not be evaluated"
    RETRAINING = "retraining", "retraining will be retried"
    JUDGEMENT = "the check of the served release", "the served release will be checked again"
    PERSONALISATION = "the personalised model", "the personalised model will be retried"


class Task(NamedTuple):
    """One piece of work for the agent's loop. If it cannot proceed, `run` raises an error instead of waiting.

    `subject` names what the task works on, such as the model version to evaluate. A failed task is retried after a
    pause, but at once if its subject has changed.
    """

    activity: Activity
    run: Callable[[], None]
    subject: str = ""


class Reaction(Enum):
    """What the agent does after a task has failed. Unless it exits, it keeps polling and running its other tasks."""

    RETRY = auto()  # after a pause, run the same task again from the step that failed
    START_OVER = auto()  # after a pause, begin again with the start-up checks; work that is still valid is kept
    EXIT = auto()  # exit at once with the error
    # Wait for the time of day at which training is allowed (`training.hours`). With --once, the agent waits only to
    # train from the base model. It leaves a retraining, which the aggregator requests, to its next run.
    PAUSE = auto()
    STAND_BY = auto()  # the hospital has withdrawn: do no training or evaluation until `datavector rejoin`
    # The remaining reactions occur only with --once, which makes the agent do the work that is due and then exit.
    RETRY_BRIEFLY = auto()  # retry as with RETRY, but after MAX_BRIEF_ATTEMPTS failures give up as with FAIL
    FAIL = auto()  # finish the other tasks, and then exit with the error
    POSTPONE = auto()  # leave the task to the next run, and exit with code 0


class Rule(NamedTuple):
    """One row of `RULES`: how the agent reacts when the task `activity` raises one of `errors`.

    Attributes:
        member: the reaction of a long-running agent that has uploaded a vector or an evaluation report before.
        newcomer: the reaction of a long-running agent that has never uploaded either. Somebody is probably still
            installing it, and should see errors at once.
        once: the reaction of an agent that was started with --once, to do the work that is due and then exit.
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

# How the agent reacts to a failed task. The first row that matches the task and the error applies.
# Subclasses match too: ConsentUnknown and ImagesChanged are DataErrors, GpuBusy is a TryAgain, and NotReady and
# NotFound are subclasses of Refused.
# The agent exits without consulting this table in three cases:
# - It gets a stop signal.
# - The error is neither a DataVectorError nor an OSError.
# - Its container must restart to mount the data again (see `Retry.needs_new_mounts`).
# fmt: off
RULES = (
    #    task                   error                       member      newcomer    --once
    Rule(ANY,                   AlreadyWithdrawn,           STAND_BY,   STAND_BY,   EXIT),
    # The poll before the next attempt either brings the withdrawal, or has the agent repeat its rejoin.
    Rule(ANY,                   NotRejoined,                RETRY,      RETRY,      RETRY_BRIEFLY),
    Rule(ANY,                   Interrupted,                PAUSE,      PAUSE,      PAUSE),  # training.hours have ended
    Rule(ANY,                   PatientsUnknown,            START_OVER, START_OVER, EXIT),  # it must stay up for `exec`
    Rule(ANY,                   RosterOutdated,             START_OVER, START_OVER, START_OVER),
    Rule(ANY,                   ImagesChanged,              RETRY,      RETRY,      RETRY),  # files are being rewritten

    # Errors at start-up. An agent that has uploaded before (the "member" column) may be restarting unattended, so it
    # retries if its data or disk are not ready yet. Any other error points to wrong settings.
    Rule(Activity.START,        DataError | DiskError,      RETRY,      EXIT,       EXIT),
    Rule(Activity.START,        UnknownSetting,             RETRY,      EXIT,       EXIT),  # erasures must go on
    Rule(Activity.START,        BaseModelError,             RETRY,      EXIT,       EXIT),  # a pin, after a move
    Rule(Activity.START,        Exception,                  EXIT,       EXIT,       EXIT),

    Rule(Activity.CONTRIBUTION, WorkOutdated,               START_OVER, START_OVER, START_OVER),
    Rule(Activity.CONTRIBUTION, NotTrained,                 START_OVER, START_OVER, POSTPONE),
    Rule(Activity.CONTRIBUTION, GpuBusy,                    RETRY,      RETRY,      RETRY),
    Rule(Activity.CONTRIBUTION, TryAgain | Unreachable,     RETRY,      RETRY,      EXIT),
    Rule(Activity.CONTRIBUTION, CertificateError,           START_OVER, START_OVER, EXIT),
    # Here, NotFound means that the aggregator no longer has the base model.
    Rule(Activity.CONTRIBUTION, NotFound,                   START_OVER, EXIT,       EXIT),
    Rule(Activity.CONTRIBUTION, ConsentUnknown,             RETRY,      EXIT,       EXIT),
    Rule(Activity.CONTRIBUTION, AggregatorError | DiskFull, RETRY,      EXIT,       EXIT),
    Rule(Activity.CONTRIBUTION, Exception,                  START_OVER, EXIT,       EXIT),

    # The remaining rows cover all other tasks, such as polls, evaluations and retrainings.
    Rule(ANY,                   WorkOutdated,               RETRY,      RETRY,      RETRY),
    Rule(ANY,                   ConsentUnknown,             RETRY,      EXIT,       FAIL),
    Rule(ANY,                   GpuBusy,                    RETRY,      RETRY,      RETRY_BRIEFLY),
    # NotReady: the aggregator cannot answer yet. NotFound: it no longer has what the task asks for.
    Rule(ANY,                   NotReady | NotFound,        RETRY,      RETRY,      POSTPONE),
    Rule(ANY,                   Exception,                  RETRY,      RETRY,      FAIL),
)
# fmt: on

# For each kind of error, the cause of failure that the agent reports to the aggregator. The first matching row applies.
# The errors in the first row only mean that images were excluded or changed. That is no failure, so the cause is "".
CAUSES = (
    (WorkOutdated | RosterOutdated | ImagesChanged, ""),
    (DataError | PatientsUnknown, Cause.IMAGES),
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
        absent_seconds: about how long the hospital's data have been unreadable (failing with ConsentUnknown).
        error: the last error, if the agent must exit with it after finishing its other tasks; otherwise None.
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
        # An empty cause means that the task did not really fail, but was interrupted because images changed. If that
        # follows a real failure, restart the back-off at the shortest pause.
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
