"""Guests: hospitals that send nothing but sums with a guarantee, which count in the next last layer."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from datetime import timedelta

from aggregator.receiver.metrics import Metrics
from aggregator.receiver.resource_view import Records
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from aggregator.store.private_statistics import GuestBook, Look
from datavector.artifacts.base_model import BaseModel
from datavector.errors import AlreadyWithdrawn, NotReady
from datavector.head.linear import apart
from datavector.wire import private_visits as wire
from datavector.wire.v1 import exchange_pb2
from datavector.wire.v1.exchange_pb2 import BeginVisitReply, VisitReport

SETTLED = timedelta(days=1)  # after which hospitals may well never train on from a network


class GuestVisits:
    """The looks of guests at releases. A look costs a guest a part of its guarantee, so nobody asks for more than one.

    Args:
        wake: called after each look.
    """

    def __init__(self, store: Store, records: Records, metrics: Metrics, wake: Callable[[], None]) -> None:
        self._store = store
        self._records = records
        self._book = GuestBook(store.root)
        self._metrics = metrics
        self._wake = wake

    def wanted(self, hospital: str, version: ModelVersion, last_generation: int) -> bool:
        """True if a version's network has nothing of a hospital yet, and guests can sum its features.

        Hospitals soon train on from a network before the last generation, and guests would have to look again. So such
        a network is only shown after a day.
        """
        body = version.spec.body
        if hospital in (*version.hospitals, *self._book.guests(body)) or self._book.frame(body) is None:
            return False
        same = (each.status.ready_at for each in self._records.versions() if each.spec.body == body)
        since = min(filter(None, same), default=utc_now())
        return version.spec.generation >= last_generation or utc_now() - since > SETTLED

    def show(self, version: ModelVersion, reply: BeginVisitReply) -> None:
        """Says in a reply how a guest sums a version's features."""
        frame, directions = self._book.frame(version.spec.body), self._store.directions(version.spec.body)
        if frame and directions is not None:
            reply.frame.CopyFrom(wire.to_frame_message(frame))
            reply.directions = directions[: len(frame.centre)].astype("<f4").tobytes()

    def looks(self, hospital: str) -> list[exchange_pb2.Look]:
        """All looks that a guest has ever had here."""
        return [exchange_pb2.Look(**look._asdict()) for look in self._book.looks(hospital)]

    def complete(self, hospital: str, version: ModelVersion, base: BaseModel, report: VisitReport) -> str:
        """Keeps the sums that a guest has sent. Sent again, they are the same.

        Returns:
            The use that is made of them, as a sentence.
        """
        if (frame := self._book.frame(version.spec.body)) is None:
            raise NotReady(f"nobody asks guests for sums of {version.name!r} any more", remedy="come by again later")
        sums = wire.from_guest_message(report.guest, len(apart(base.classes)), len(frame.centre))
        sha256 = hashlib.sha256(report.SerializeToString(deterministic=True)).hexdigest()
        if self._records.withdrawal(hospital, sha256):
            raise AlreadyWithdrawn("these sums were withdrawn", remedy="to take part again run `datavector rejoin`")
        self._book.add(version.spec.body, hospital, Look(base.digest, sha256, sums.noise), sums)
        self._metrics.visits.labels("guest").inc()
        self._wake()
        return "its sums count in the next version's last layer, if two hospitals leave theirs without noise"
