"""The interface between the reconciliation and the runner of the jobs that make versions."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Protocol

from aggregator.resources.version import ModelVersion

ATTEMPTS = 4  # after which a version is Failed
EXIT_PASSING = 3  # a job's exit code after a failure that may pass by itself


@dataclass(frozen=True)
class Failure:
    """The failure of a version's job.

    Attributes:
        message: the reason, as a sentence.
        passing: true if the reason may pass by itself (a full disk, a lost machine). Such a job is always tried again.
        at: the time of the failure.
        tries: how many of the ATTEMPTS this failure uses up if it is not passing; in a cluster all.
    """

    message: str
    passing: bool
    at: datetime
    tries: int = 1


class Jobs(Protocol):
    """Runs `aggregator.job` for versions."""

    def running(self) -> Collection[str]:
        """Versions with a job that has not ended. A job that was told to end is one of them until it has ended."""

    def stopping(self) -> Collection[str]:
        """Versions whose job was told to end, and has not ended yet."""

    def start(self, version: ModelVersion) -> None:
        """Starts the job of a version that has none running."""

    def stop(self, version: str) -> None:
        """Tells a version's job to end."""

    def failures(self) -> Mapping[str, Failure]:
        """The failures of versions' last jobs, by version. A failure stays until the next start."""

    def troubles(self) -> Mapping[str, tuple[str, str]]:
        """The reasons why running jobs make no progress, by version: each as one word, and as a sentence."""

    def next_look(self) -> datetime | None:
        """The time at which a running job may be in trouble though nothing has changed; None if there is none."""
