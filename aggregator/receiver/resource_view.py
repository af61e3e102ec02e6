"""The receiver's view of policies, vectors and versions.

The view combines `view.json`, which the reconciler writes, with the uploads and withdrawals in the inbox. A withdrawal
is *unverified* (`only_said`) if the aggregator never received the data.

Tests: tests/aggregator/receiver/test_uploads.py, tests/aggregator/store/test_inbox.py.
"""

import logging
from collections.abc import Iterable, Sequence
from datetime import datetime
from operator import attrgetter
from pathlib import Path

from aggregator.control.planning.revocation import mark_withdrawn, revoke_affected
from aggregator.control.registry import ResourceReader
from aggregator.resources.common import Resource, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, VersionInput
from aggregator.store.inbox import VIEW_FILE, Inbox, View, Withdrawal, effective_withdrawals
from datavector.artifacts.vector import vector_name
from datavector.errors import UsageError
from datavector.wire.v1.exchange_pb2 import SentVector, WithdrawRequest
from datavector.wire.withdrawals import MAX_VECTORS_PER_WITHDRAWAL

logger = logging.getLogger(__name__)

MAX_WITHDRAWN_PER_REPLY = 1_000
MAX_UNVERIFIED_WITHDRAWALS = 200  # per hospital, of vectors that the aggregator never received


class ResourceView(ResourceReader):
    """The reconciler's `view.json`, overlaid with the uploads and withdrawals that came after it.

    Uploads and withdrawals thus take effect immediately, even while the reconciler is down. A version with a withdrawn
    vector is Revoked here before its resource says so.
    """

    def __init__(self, store: Path) -> None:
        self._view_path = store / VIEW_FILE
        self._inbox = Inbox(store)
        self._inbox_vectors: dict[str, DataVector] = {}
        for name in self._inbox.names():
            try:
                self._inbox_vectors[name] = self._inbox.read(name)
            except UsageError as error:  # one damaged file must block neither other vectors nor withdrawals
                logger.error("%s", error)
        self._view = View()
        self._is_loaded = False
        self._view_file_version: tuple[int, int] | None = None  # (mtime in ns, inode) at the last read
        self._unreadable_file_version: tuple[int, int] | None = None  # the same at the last failed read
        self._withdrawals_mtime_ns = 0  # at the last `reload_withdrawals`
        self._deadlines: list[datetime] = []  # of the scheduled withdrawals that were not due then
        self._vectors: dict[str, DataVector] = {}
        self._versions: list[ModelVersion] = []
        self.reload_withdrawals()

    def is_loaded(self) -> bool:
        """Return True once a valid `view.json` has been read. Until then, no policy or version is known."""
        self._refresh()
        return self._is_loaded

    def all[ResourceT: Resource](self, kind: type[ResourceT]) -> list[ResourceT]:
        self._refresh()
        by_kind = {MergePolicy: self._view.policies, DataVector: self._vectors.values(), ModelVersion: self._versions}
        return [*by_kind[kind]]  # type: ignore[list-item]

    def revoked_among(self, version_names: Iterable[str]) -> list[str]:
        """Return those of a client's versions that must no longer be used.

        Once anything was withdrawn, unknown versions count as revoked, since they may contain a withdrawn vector. The
        exception is an aggregator that has no versions and only unverified withdrawals: it is new, or about to be
        restored.
        """
        revoked_by_name = {version.name: version.status.phase is Phase.REVOKED for version in self.versions()}
        erased = {name for request in self._inbox.scheduled() for name in request.revoked}
        revoke_unknown = any(
            revoked_by_name or not withdrawal.only_said for withdrawal in self._inbox.withdrawn().values()
        )
        return sorted(
            name for name in set(version_names) if revoked_by_name.get(name, revoke_unknown or name in erased)
        )

    def inbox_size(self) -> int:
        """Return the number of uploaded vectors that are not in the registry yet."""
        return len(self._inbox.names())

    def blocking_withdrawal(self, hospital: str, sha256: str) -> Withdrawal | None:
        """Return the withdrawal that forbids a hospital to send the data with this digest, if there is one."""
        return self._inbox.withdrawal(hospital, f"sha256:{sha256}")

    def withdrawn_vectors(self, hospital: str) -> list[SentVector]:
        """Return a hospital's withdrawn vectors, oldest first, whether it or an administrator withdrew them."""
        return [
            SentVector(base_digest=withdrawal.base_model_ref, sha256=withdrawal.digest.removeprefix("sha256:"))
            for withdrawal in sorted(self._inbox.withdrawn().values(), key=attrgetter("withdrawn_at", "digest"))
            if withdrawal.hospital == hospital
        ]

    def last_withdrawn(self, hospital: str, without: Iterable[SentVector] = ()) -> list[SentVector]:
        """Return as many of a hospital's last withdrawn vectors as a reply takes."""
        known = {vector.sha256 for vector in without}
        vectors = [vector for vector in self.withdrawn_vectors(hospital) if vector.sha256 not in known]
        return vectors[-MAX_WITHDRAWN_PER_REPLY:]

    def departed_hospitals(self) -> set[str]:
        """Return the hospitals that have withdrawn, and have no vector with consent."""
        participating = {vector.spec.hospital for vector in self.vectors() if vector.has_consent}
        return {withdrawal.hospital for withdrawal in self._inbox.withdrawn().values()} - participating

    def add(self, vector: DataVector) -> DataVector:
        """Record a vector and return it. If one of that name exists, return that one unchanged."""
        self._refresh()
        if existing := self._vectors.get(vector.name):
            return existing
        self._inbox.add(vector)
        self._inbox_vectors[vector.name] = vector
        self._vectors[vector.name] = vector
        return vector

    def withdraw(self, hospital: str, request: WithdrawRequest) -> tuple[list[str], list[str]]:
        """Withdraw a hospital's vectors permanently. A preview changes nothing.

        Returns:
            The names of the withdrawn vectors, and the names of the versions that contain one.
        """
        self._refresh()
        now = utc_now()
        on_record = self._withdrawals_for_recorded(hospital, now)
        listed = self._withdrawals_for_listed(hospital, request.sent, on_record, now)
        # `only_sent` limits the withdrawal to the vectors that the request lists.
        candidates = listed if request.only_sent else on_record | listed
        withdrawals = {
            digest: withdrawal
            for digest, withdrawal in candidates.items()
            if request.base_digest in ("", withdrawal.base_model_ref)
        }
        if not request.preview:
            for withdrawal in withdrawals.values():
                self._inbox.withdraw(withdrawal)
            self.reload_withdrawals()
        revoked_versions = [
            version.name
            for version in self._versions
            if any(source.digest in withdrawals for source in version.sources)
        ]
        # A vector that is in no resource, as after `retentionDays`, is in no model, even if no record says so.
        received_digests = self._received_digests()
        gone = {
            vector_name(hospital, sent.base_digest, sent.sha256)
            for sent in request.sent
            if f"sha256:{sent.sha256}" not in received_digests and request.base_digest in ("", sent.base_digest)
        }
        return sorted(gone.union(withdrawal.vector for withdrawal in withdrawals.values())), revoked_versions

    def _received_digests(self) -> set[str]:
        digests = {vector.spec.artifact.digest for vector in self._vectors.values()}
        return digests.union(source.digest for version in self._versions for source in version.sources)

    def _withdrawals_for_recorded(self, hospital: str, now: datetime) -> dict[str, Withdrawal]:
        """Build a withdrawal, by digest, for everything that the aggregator has on record from a hospital.

        That includes whatever has no resource, but is still named by a version or by an earlier withdrawal.
        """
        withdrawals = {}
        for version in self._versions:
            for source in (source for source in version.sources if source.hospital == hospital):
                withdrawal = Withdrawal.of(hospital, version.spec.base_model_ref, source.digest, now)
                name = source.data_vector if isinstance(source, VersionInput) else withdrawal.vector
                withdrawals[source.digest] = withdrawal.model_copy(update={"vector": name})
        for digest, withdrawal in self._inbox.withdrawn().items():
            if withdrawal.hospital == hospital:
                withdrawals[digest] = withdrawal
        for_vectors = {
            vector.spec.artifact.digest: Withdrawal.from_vector(vector, now)
            for vector in self._vectors.values()
            if vector.spec.hospital == hospital
        }
        return for_vectors | withdrawals

    def _withdrawals_for_listed(
        self, hospital: str, listed: Sequence[SentVector], on_record: dict[str, Withdrawal], now: datetime
    ) -> dict[str, Withdrawal]:
        """Build a withdrawal, by digest, for each vector that a hospital lists as sent.

        A digest that only another hospital has sent is skipped. One that the aggregator never received gets an
        unverified withdrawal, up to MAX_UNVERIFIED_WITHDRAWALS. Only the last MAX_VECTORS_PER_WITHDRAWAL are read.

        Args:
            on_record: The result of `_withdrawals_for_recorded` for this hospital.
        """
        received_digests = self._received_digests()
        unverified_count = len([withdrawal for withdrawal in on_record.values() if withdrawal.only_said])
        withdrawals = {}
        for sent in reversed(listed[-MAX_VECTORS_PER_WITHDRAWAL:]):  # a backup is most likely to have the newest
            digest = f"sha256:{sent.sha256}"
            if digest in on_record:
                withdrawals[digest] = on_record[digest]
            elif digest not in received_digests and unverified_count < MAX_UNVERIFIED_WITHDRAWALS:
                unverified_count += 1
                withdrawals[digest] = Withdrawal.of(hospital, sent.base_digest, digest, now, unverified=True)
        return withdrawals

    def _refresh(self) -> None:
        """Pick up a changed `view.json`, and withdrawals that the reconciler has written or that have fallen due."""
        try:
            stat = self._view_path.stat()
        except FileNotFoundError:
            return
        file_version = (stat.st_mtime_ns, stat.st_ino)
        if file_version != self._view_file_version:
            # List the inbox first: a vector that has left it by then is in the view that is read next.
            inbox_names = self._inbox.names()
            try:
                self._view = View.read(self._view_path.parent)
            except OSError as error:  # such as a stale NFS handle; the file may never change again, so retry
                if file_version != self._unreadable_file_version:
                    logger.error("%s cannot be read (%s); its previous content stays in use", self._view_path, error)
                self._unreadable_file_version = file_version
                self.reload_withdrawals()  # withdrawals still take effect
                return
            except ValueError:  # a backup is being unpacked, or another version of the operator wrote the file
                self._view_file_version = file_version
                logger.error("%s cannot be parsed; its previous content stays in use", self._view_path)
                return
            logger.debug(
                "loaded %s: %d vectors, %d versions", VIEW_FILE, len(self._view.vectors), len(self._view.versions)
            )
            self._is_loaded = True
            self._inbox_vectors = {name: vector for name, vector in self._inbox_vectors.items() if name in inbox_names}
            self.reload_withdrawals()
            self._view_file_version = file_version  # last, so that the next call repeats whatever has failed
        elif self._inbox.withdrawals_mtime_ns() != self._withdrawals_mtime_ns or any(
            deadline <= utc_now() for deadline in self._deadlines
        ):
            self.reload_withdrawals()

    def reload_withdrawals(self) -> None:
        """Overlay the view with the inbox's vectors and with all withdrawals."""
        self._withdrawals_mtime_ns = self._inbox.withdrawals_mtime_ns()
        self._deadlines = [request.deadline for request in self._inbox.scheduled() if not request.is_due(utc_now())]
        vectors = self._inbox_vectors | {vector.name: vector for vector in self._view.vectors}
        view = with_withdrawals(self._view.model_copy(update={"vectors": tuple(vectors.values())}), self._inbox)
        self._vectors = {vector.name: vector for vector in view.vectors}
        self._versions = list(view.versions)


def with_withdrawals(view: View, inbox: Inbox) -> View:
    """Return a view with the effect of the store's withdrawals, which the reconciler may not have seen yet."""
    now = utc_now()
    withdrawals = effective_withdrawals(inbox.withdrawn(), view.vectors, view.versions)
    vectors = tuple(
        mark_withdrawn(vector, now) if vector.spec.artifact.digest in withdrawals else vector for vector in view.vectors
    )
    affected = revoke_affected(withdrawals, view.versions, now, inbox.erased_results())
    revoked = {version.name: version for version in affected}
    versions = tuple(revoked.get(version.name, version) for version in view.versions)
    return view.model_copy(update={"vectors": vectors, "versions": versions})
