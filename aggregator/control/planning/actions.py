"""The actions that the planner returns, and that `control.executor` applies.

Applying an action twice has the same effect as applying it once, so a plan can be repeated after a crash.
"""

from dataclasses import dataclass
from datetime import datetime

from aggregator.resources.base_model import BaseModelResource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.update import UpdateStatus
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion
from aggregator.store.scheduled_withdrawals import ScheduledWithdrawal


class Action:
    """Base class of the actions that the planner returns and `control.executor` applies."""


@dataclass(frozen=True)
class VersionAction(Action):
    """Base class of the actions on the version of this name."""

    version: str


@dataclass(frozen=True)
class CreateVersion(Action):
    version: ModelVersion


@dataclass(frozen=True)
class SaveStatus(Action):
    """Save a resource's status, and emit an event with the reason and message of its Ready condition.

    For a resource other than a ModelVersion, the event is emitted only if Ready is False.

    Attributes:
        is_silent: Emit no event. Set this if the event would repeat an earlier one.
    """

    resource: BaseModelResource | DataVector | MergePolicy | ModelVersion
    is_silent: bool = False


@dataclass(frozen=True)
class SaveUpdate(Action):
    """Save a policy's status, and emit events for what its update has done since `previous`."""

    policy: MergePolicy
    previous: UpdateStatus | None


@dataclass(frozen=True)
class RecordReleases(Action):
    """Add `versions` to the store's record of all merges, which `cohorts` needs. A restored backup may lack them."""

    versions: tuple[ModelVersion, ...]


class RecordEvaluations(VersionAction):
    """Copy hospitals' evaluation results into a version's status and release.

    Results that a hospital has withdrawn are deleted first.
    """


class RunJob(VersionAction):
    """Start the merge job that builds a version."""


class StopJob(VersionAction):
    """Ask a version's merge job to terminate."""


class DeleteVersionFiles(VersionAction):
    """Delete a version's files from the store. The ModelVersion resource is kept."""


@dataclass(frozen=True)
class DeleteBlob(Action):
    """Delete a vector's file, and then save `vector`. The planner has marked it as deleted, but not saved it yet."""

    vector: DataVector


@dataclass(frozen=True)
class SaveErasure(Action):
    erasure: ScheduledWithdrawal


@dataclass(frozen=True)
class CarryOutErasure(Action):
    erasure: ScheduledWithdrawal


@dataclass(frozen=True)
class Fail(Action):
    """Raise `error`, an exception that the planner caught while it planned one policy's actions.

    Raising it only on execution lets the planner go on with the other policies.
    """

    error: Exception


@dataclass(frozen=True)
class WakeAt(Action):
    """Ask the reconciler to plan again at this time, for example because a wait ends then."""

    time: datetime
