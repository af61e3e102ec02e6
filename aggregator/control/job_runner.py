"""The interface through which the reconciler runs merge jobs, as child processes or as Kubernetes Jobs."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Protocol

from aggregator.resources.version import ModelVersion

MAX_ATTEMPTS = 4  # a version is Failed after this many non-transient failures
EXIT_TRANSIENT = 3  # a job's exit code after a transient failure


@dataclass(frozen=True)
class JobFailure:
    """The failure of a version's job.

    Attributes:
        message: Human-readable cause.
        is_transient: Whether the cause may go away by itself, like a full disk or a lost node. If so, the job is
            retried without limit.
        at: The time of the failure.
        attempts_used: How many attempts a non-transient failure uses up. A Kubernetes Job has already retried its Pods,
            so its failure uses up all of them.
    """

    message: str
    is_transient: bool
    at: datetime
    attempts_used: int = 1


class JobRunner(Protocol):
    """Runs `aggregator.job`. Jobs are identified by the name of their version."""

    def running(self) -> Collection[str]:
        """Return the versions whose job has not terminated, including jobs that were asked to stop."""

    def stopping(self) -> Collection[str]:
        """Return the versions whose job was asked to stop and has not terminated yet."""

    def start(self, version: ModelVersion) -> None:
        """Start the job of a version that has no running job."""

    def stop(self, version: str) -> None:
        """Ask a version's job to stop."""

    def failures(self) -> Mapping[str, JobFailure]:
        """Return the failure of each version's last job. A failure is kept until the job is started again."""

    def troubles(self) -> Mapping[str, tuple[str, str]]:
        """Return (reason, message) for each version whose running job makes no progress, such as Unschedulable."""

    def next_check_time(self) -> datetime | None:
        """Return when to check the running jobs again even if no event arrives, or None if there is no need."""
