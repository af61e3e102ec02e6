"""The policies, vectors and versions that the receiver knows."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path

from aggregator.control.registry import AnyResource, Objects
from aggregator.control.revocation import revocations, taken_back
from aggregator.resources.common import utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector, vector_name
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.inbox import VIEW, Inbox, View, Withdrawal, in_force
from aggregator.store.private_statistics import GuestBook
from datavector.errors import UsageError
from datavector.wire.v1.exchange_pb2 import SentVector, WithdrawRequest

log = logging.getLogger(__name__)

MOST_NAMED = 10_000  # that a withdrawal may name
MOST_SAID = 200  # withdrawals of a hospital for vectors that the site never saw


class Records(Objects):
    """The view, and on top of it the vectors that hospitals have sent and withdrawn since.

    So uploads and withdrawals count at once, whether or not anybody reconciles. A version with a withdrawn vector is
    Revoked here before its object says so.
    """

    def __init__(self, store: Path) -> None:
        self._path = store / VIEW
        self._inbox = Inbox(store)
        self._guests = GuestBook(store)
        self._waiting = dict[str, DataVector]()
        for name in self._inbox.names():
            try:
                self._waiting[name] = self._inbox.read(name)
            except UsageError as error:  # the others count, and withdrawals must arrive
                log.error("%s", error)
        self._read_at: tuple[int, int] | None = None
        self._combined_at = 0
        self._view = View()
        self._has_view = False
        self._vectors: dict[str, DataVector] = {}
        self._versions: list[ModelVersion] = []
        self._combine()

    def has_view(self) -> bool:
        """True once there was a view that could be read. Without a view nothing is known."""
        self._look()
        return self._has_view

    def all(self, kind: type[AnyResource]) -> list[AnyResource]:
        self._look()
        known = {MergePolicy: self._view.policies, DataVector: self._vectors.values(), ModelVersion: self._versions}
        return [*known[kind]]  # type: ignore[list-item]

    def revoked(self, held: Iterable[str]) -> list[str]:
        """The versions in `held` that nobody may use any more.

        Once anything was withdrawn, they include versions without a record, which may hold a withdrawn vector. There is
        one exception: no version has a record, and only vectors that were never here were withdrawn. Such a site is
        new, or about to be restored.
        """
        known = {version.name: version.status.phase is Phase.REVOKED for version in self.versions()}
        unknown = any(known or not withdrawal.only_said for withdrawal in self._inbox.withdrawn().values())
        return sorted(name for name in set(held) if known.get(name, unknown))

    def has_news(self, hospital: str) -> bool:
        """True if a hospital has sent a vector that the view does not have yet."""
        known = {vector.name for vector in self._view.vectors}
        return any(each.spec.hospital == hospital for name, each in self._waiting.items() if name not in known)

    def waiting(self) -> int:
        """The number of vectors that the registry does not have yet."""
        return len(self._inbox.names())

    def withdrawal(self, hospital: str, sha256: str) -> Withdrawal | None:
        """The withdrawal that keeps a hospital from sending a file."""
        return self._inbox.withdrawal(hospital, f"sha256:{sha256}")

    def withdrawn(self, hospital: str) -> list[SentVector]:
        """The withdrawn vectors of a hospital, whoever withdrew them."""
        found = (each for each in self._inbox.withdrawn().values() if each.hospital == hospital)
        return [
            SentVector(base_digest=each.base_model_ref, sha256=each.digest.removeprefix("sha256:")) for each in found
        ]

    def left(self) -> set[str]:
        """Hospitals that have taken back everything they sent."""
        taking_part = {vector.spec.hospital for vector in self.vectors() if vector.granted}
        return {withdrawal.hospital for withdrawal in self._inbox.withdrawn().values()} - taking_part

    def add(self, vector: DataVector) -> DataVector:
        """Records a vector, and returns it. A vector that is already there under that name stays, and is returned."""
        self._look()
        if known := self._vectors.get(vector.name):
            return known
        self._inbox.add(vector)
        self._waiting[vector.name] = self._vectors[vector.name] = vector
        return vector

    def withdraw(self, hospital: str, request: WithdrawRequest) -> tuple[list[str], list[str]]:
        """Takes back a hospital's vectors, for ever; a preview changes nothing.

        Returns:
            Names of the withdrawn vectors, and of all versions that contain one.
        """
        self._look()
        now = utc_now()
        known = self._known(hospital, now)
        said = self._said(hospital, request.sent, known, now)
        withdrawn = {
            digest: withdrawal
            for digest, withdrawal in ((known if not request.only_sent else {}) | said).items()
            if request.base_digest in ("", withdrawal.base_model_ref)
        }
        if not request.preview:
            for withdrawal in withdrawn.values():
                self._inbox.withdraw(withdrawal)
            self._guests.erase(hospital, withdrawn)
            self._combine()
        revoked = [
            version.name for version in self._versions if any(source.digest in withdrawn for source in version.sources)
        ]
        return sorted(withdrawal.vector for withdrawal in withdrawn.values()), revoked

    def _known(self, hospital: str, now: datetime) -> dict[str, Withdrawal]:
        """All that a hospital has sent, by digest: vectors, also those whose objects are gone, and sums as a guest.

        Versions and withdrawals still tell of these.
        """
        looks = (_withdrawal(hospital, look.base_digest, look.sha256, now) for look in self._guests.looks(hospital))
        found = {withdrawal.digest: withdrawal for withdrawal in looks}
        found |= {digest: each for digest, each in self._inbox.withdrawn().items() if each.hospital == hospital}
        for version in self._versions:
            for entry in version.spec.inputs:
                if entry.hospital == hospital and entry.digest not in found:
                    found[entry.digest] = Withdrawal(
                        vector=entry.data_vector,
                        hospital=hospital,
                        base_model_ref=version.spec.base_model_ref,
                        digest=entry.digest,
                        withdrawn_at=now,
                    )
        own = (vector for vector in self._vectors.values() if vector.spec.hospital == hospital)
        return {vector.spec.artifact.digest: Withdrawal.of(vector, now) for vector in own} | found

    def _said(
        self, hospital: str, sent: Sequence[SentVector], known: dict[str, Withdrawal], now: datetime
    ) -> dict[str, Withdrawal]:
        """The vectors that a hospital says it has sent, by digest, without those that only another one has sent."""
        others = {vector.spec.artifact.digest for vector in self._vectors.values()}
        others |= {source.digest for version in self._versions for source in version.sources}
        found, room = {}, MOST_SAID - sum(each.only_said for each in known.values())
        for each in sent[:MOST_NAMED]:
            digest = f"sha256:{each.sha256}"
            if digest in known:
                found[digest] = known[digest]
            elif digest not in others and room > 0:
                room -= 1
                found[digest] = _withdrawal(hospital, each.base_digest, each.sha256, now, only_said=True)
        return found

    def _look(self) -> None:
        """Reads the view again if it has changed, and withdrawals that others have written."""
        try:
            status = self._path.stat()
        except FileNotFoundError:
            return
        if (read_at := (status.st_mtime_ns, status.st_ino)) != self._read_at:
            waiting = self._inbox.names()  # before the view is read: what has left the inbox is in it
            self._read_at = read_at
            try:
                self._view = View.read(self._path.parent)
            except ValueError:  # a backup is being unpacked, or another version of the operator has written it
                log.error("%s cannot be understood; what it said before still counts", self._path)
                return
            self._has_view = True
            self._waiting = {name: vector for name, vector in self._waiting.items() if name in waiting}
            self._combine()
        elif self._inbox.changed_at() != self._combined_at:
            self._combine()

    def _combine(self) -> None:
        now, self._combined_at = utc_now(), self._inbox.changed_at()
        vectors = self._waiting | {vector.name: vector for vector in self._view.vectors}
        withdrawn = in_force(self._inbox.withdrawn(), vectors.values(), self._view.versions)
        self._vectors = {
            name: taken_back(vector, now) if vector.spec.artifact.digest in withdrawn else vector
            for name, vector in vectors.items()
        }
        revoked = {version.name: version for version in revocations(withdrawn, self._view.versions, now)}
        self._versions = [revoked.get(version.name, version) for version in self._view.versions]


def _withdrawal(hospital: str, base: str, sha256: str, now: datetime, *, only_said: bool = False) -> Withdrawal:
    return Withdrawal(
        vector=vector_name(hospital, base, sha256),
        hospital=hospital,
        base_model_ref=base,
        digest=f"sha256:{sha256}",
        withdrawn_at=now,
        only_said=only_said,
    )
