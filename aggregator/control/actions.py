"""The actions of a plan. Each may be repeated, as after a crash."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from aggregator.resources.base_model import BaseModelResource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion


class Action:
    """A step of a plan."""


@dataclass(frozen=True)
class OfVersion(Action):
    """A step about the version of that name."""

    version: str


@dataclass(frozen=True)
class CreateVersion(Action):
    version: ModelVersion


@dataclass(frozen=True)
class Save(Action):
    """Replaces the status of an object. People are told of each step of a version, and why another object is not Ready.

    Attributes:
        told: true if people know it already. Then they are not told again.
    """

    resource: BaseModelResource | DataVector | MergePolicy | ModelVersion
    told: bool = False


@dataclass(frozen=True)
class Remember(Action):
    """Notes on the volume what versions of older software have released, as their objects do not stay for ever."""

    versions: tuple[ModelVersion, ...]


class Evaluate(OfVersion):
    """Writes hospitals' evaluations of a version into its status and its release."""


class RunJob(OfVersion):
    """Starts the Job that makes a version."""


class StopJob(OfVersion):
    """Tells a version's Job to end."""


class EraseVersion(OfVersion):
    """Removes a version's files; its object stays."""


@dataclass(frozen=True)
class EraseVisits(Action):
    """Removes the sums that hospitals left for a network which no model has any more."""

    body: str


@dataclass(frozen=True)
class EraseBlob(Action):
    """Removes a vector's file, then saves the vector, whose status says so."""

    vector: DataVector


@dataclass(frozen=True)
class Fail(Action):
    """Raises the error that ended the planning."""

    error: Exception


@dataclass(frozen=True)
class WakeAt(Action):
    time: datetime
