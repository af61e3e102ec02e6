"""The actions that the planner returns, and that `control.executor` applies.

Applying an action twice has the same effect as applying it once, so a plan can be repeated after a crash.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from aggregator.resources.base_model import BaseModelResource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion
from aggregator.store.updates import Update


class Action:
    """One step of a plan."""


@dataclass(frozen=True)
class VersionAction(Action):
    """An action that concerns one model version, which `version` names."""

    version: str


@dataclass(frozen=True)
class CreateVersion(Action):
    version: ModelVersion


@dataclass(frozen=True)
class SaveStatus(Action):
    """Save a resource's status, and emit an event: always for a ModelVersion, and for others only if not Ready.

    Attributes:
        is_silent: Suppress the event, because it would repeat an earlier one.
    """

    resource: BaseModelResource | DataVector | MergePolicy | ModelVersion
    is_silent: bool = False


@dataclass(frozen=True)
class SaveUpdate(Action):
    """Save the record of a policy's update, after the update has begun, ended or reached another stage.

    Attributes:
        previous: The record as it was saved before this action; None if the policy had none.
        changes: Each state of the record since `previous`, in order. Only the last state is saved. The earlier states
            are needed to emit the events for an update's start and end.
    """

    policy: MergePolicy
    previous: Update | None
    changes: tuple[Update, ...]


@dataclass(frozen=True)
class RecordReleases(Action):
    """Add missing versions to the store's release history. An older DataVector released them without recording that.

    The anonymity check (`anonymity_cohorts`) needs every past release, even after its ModelVersion has been deleted.
    """

    versions: tuple[ModelVersion, ...]


class RecordEvaluations(VersionAction):
    """Write hospitals' evaluation results into a version's status and release, and erase any withdrawn results."""


class RunJob(VersionAction):
    """Start the job that builds a version."""


class StopJob(VersionAction):
    """Ask a version's job to terminate."""


class EraseVersion(VersionAction):
    """Delete a version's files from the store. The ModelVersion resource is kept."""


@dataclass(frozen=True)
class EraseFeatureStatistics(Action):
    """Delete the hospitals' feature statistics for a merged backbone that no version uses any more."""

    backbone: str


@dataclass(frozen=True)
class EraseBlob(Action):
    """Delete a vector's file, then save `vector`, whose status records the erasure."""

    vector: DataVector


@dataclass(frozen=True)
class Fail(Action):
    """Raise an error that occurred while a policy was being planned.

    The planner returns the error as an action, so that the reconciler reports it like any action that has failed.
    """

    error: Exception


@dataclass(frozen=True)
class WakeAt(Action):
    """Ask the reconciler to plan again at this time, for example because a wait ends then."""

    time: datetime
