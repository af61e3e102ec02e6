"""The actions that a plan consists of. All are idempotent, so a plan can be repeated after a crash."""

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
    """An action on the version with this name."""

    version: str


@dataclass(frozen=True)
class CreateVersion(Action):
    version: ModelVersion


@dataclass(frozen=True)
class SaveStatus(Action):
    """Replace a resource's status. Emits an event for every version, and for other resources that are not Ready.

    Attributes:
        is_silent: Suppress the event, because it would repeat an earlier one.
    """

    resource: BaseModelResource | DataVector | MergePolicy | ModelVersion
    is_silent: bool = False


@dataclass(frozen=True)
class SaveUpdate(Action):
    """Record how far the update of a policy has come.

    Attributes:
        previous: The record that it replaces.
        changes: Each state that the record has passed through since. The last is saved, and all may cause events.
    """

    policy: MergePolicy
    previous: Update | None
    changes: tuple[Update, ...]


@dataclass(frozen=True)
class RecordReleases(Action):
    """Record versions that an older DataVector released in the release history, which outlives their resources."""

    versions: tuple[ModelVersion, ...]


class RecordEvaluations(VersionAction):
    """Erase withdrawn evaluation results, and write the others into a version's status and release."""


class RunJob(VersionAction):
    """Start the job that builds a version."""


class StopJob(VersionAction):
    """Ask a version's job to terminate."""


class EraseVersion(VersionAction):
    """Delete a version's files. Its resource stays."""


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
    """Raise the error that aborted the planning of a policy, so that it is reported like any other action's error."""

    error: Exception


@dataclass(frozen=True)
class WakeAt(Action):
    """Reconcile again at this time."""

    time: datetime
