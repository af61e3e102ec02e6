"""Scheduled withdrawals: what the aggregator knows of a patient's erasure. They name uploads, and no patient.

    withdrawn/scheduled.<hospital>.<name>.<digest>    one revision of a request; never changed or deleted

A request is the combination of its revisions: the earliest of each time, and the union of each list. So the receiver
and the reconciler need no lock, and neither a repeated call nor a restore can extend a deadline.

A version's thresholds come from its contributors' evaluation results, and one can be a single patient's noisy score. So
a contributor's results count like its vectors: their withdrawal revokes the version.

`Inbox` counts the uploads as withdrawn from the deadline on, even if no process has been running.

Tests: tests/aggregator/receiver/test_erasures.py.
"""

import hashlib
import logging
from collections.abc import Collection
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from aggregator.resources.common import Digest, FrozenModel, Name, ObjectName
from aggregator.resources.version import ModelVersion
from aggregator.store.lineage import ErasedResults
from aggregator.store.result_withdrawals import ResultWithdrawals
from datavector.utils.disk_reserve import with_reserve
from datavector.utils.fs import write_json
from datavector.utils.paths import glob

logger = logging.getLogger(__name__)

REVISIONS = "withdrawn/scheduled.*"


class ScheduledWithdrawal(FrozenModel):
    """A hospital's request to withdraw some uploads by a date. Those uploads are *listed*.

    Attributes:
        bases: The base models of the agent that has asked.
        vectors: The digests of each listed vector's base model, and of the vector.
        verified: Those that the aggregator had from this hospital. The others' withdrawal binds no other hospital.
        results: The versions whose evaluation results are listed.
        unneeded_at: When the reconciler first found the uploads in no model that is in use.
        revoked: The versions that the withdrawal has revoked.
    """

    format: Literal["datavector-scheduled/1"] = "datavector-scheduled/1"
    hospital: Name
    name: Name
    requested_at: datetime
    deadline: datetime
    bases: frozenset[Digest] = frozenset()
    vectors: frozenset[tuple[Digest, Digest]] = frozenset()
    verified: frozenset[Digest] = frozenset()
    results: frozenset[ObjectName] = frozenset()
    unneeded_at: datetime | None = None
    withdrawn_at: datetime | None = None
    revoked: frozenset[str] = frozenset()

    def lists(self, hospital: str, base_digest: str, digest: str) -> bool:
        return hospital == self.hospital and (base_digest, digest) in self.vectors

    @property
    def erased_results(self) -> set[ErasedResults]:
        """A request that is carried out revokes nothing anew: up to 0.23.0, versions outlived their results."""
        versions = self.results & self.revoked if self.withdrawn_at else self.results
        return {ErasedResults(self.hospital, version) for version in versions}

    def is_in(self, version: ModelVersion) -> bool:
        """Whether a version depends on a listed upload."""
        has_results = self.hospital in version.hospitals and (self.hospital, version.name) in self.erased_results
        return has_results or any(
            self.lists(source.hospital, version.spec.base_model_ref, source.digest) for source in version.sources
        )

    def is_due(self, now: datetime) -> bool:
        return self.withdrawn_at is not None or now >= self.deadline

    def combine(self, other: ScheduledWithdrawal | None) -> ScheduledWithdrawal:
        changes: dict[str, Any] = {}
        for field, value in other or ():
            earlier = getattr(self, field)
            if isinstance(value, frozenset):
                changes[field] = earlier | value
            elif isinstance(value, datetime):
                changes[field] = min(earlier or value, value)
        return self.model_copy(update=changes)

    def save(self, store: Path) -> None:
        digest = hashlib.sha256(self.model_dump_json().encode()).hexdigest()[:16]
        path = store / "withdrawn" / f"scheduled.{self.hospital}.{self.name}.{digest}"
        with_reserve(store, lambda: write_json(path, self.model_dump(mode="json", by_alias=True), mode=0o600))

    def carry_out(self, store: Path, versions: Collection[ModelVersion], now: datetime) -> None:
        """Withdraw the listed results, and then the vectors."""
        results = ResultWithdrawals(store)
        known = {version.name for version in versions}
        # After a restore, the files of a version can be back before its resource, which says who has contributed.
        unknown = self.results.intersection(results.versions_with_results(self.hospital)) - known
        for name in self.results & known | unknown:
            results.record(self.hospital, name)
        revoked = self.revoked.union(unknown, (version.name for version in versions if self.is_in(version)))
        self.model_copy(update={"withdrawn_at": now, "revoked": revoked}).save(store)


def read_scheduled(store: Path) -> list[ScheduledWithdrawal]:
    """Return all requests of all hospitals, oldest first. An agent repeats one whose revision is damaged."""
    requests: dict[tuple[str, str], ScheduledWithdrawal] = {}
    for path in glob(store, REVISIONS):
        if revision := _read_revision(path, path.stat().st_size):
            key = revision.hospital, revision.name
            requests[key] = revision.combine(requests.get(key))
    return sorted(requests.values(), key=lambda request: (request.requested_at, request.name))


@lru_cache(maxsize=1 << 16)
def _read_revision(path: Path, _size: int) -> ScheduledWithdrawal | None:
    try:
        return ScheduledWithdrawal.model_validate_json(path.read_bytes())
    except ValueError:
        logger.error("%s is damaged: restore it, or let that hospital's agent connect before its deadline", path)
        return None
