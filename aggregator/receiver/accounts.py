"""Accepts a hospital's scheduled withdrawals, and gives its agent an *account*: its uploads and requests here.

The account confirms a request, and tells an agent that was restored from a backup what it has forgotten.

Tests: tests/aggregator/receiver/test_erasures.py.
"""

import hashlib
import logging
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from aggregator.receiver.resource_view import ResourceView
from aggregator.resources.common import utc_now
from aggregator.store.files import Store
from aggregator.store.hospital_withdrawals import read_withdrawals
from aggregator.store.restore_hold import last_restore_ns
from aggregator.store.result_withdrawals import ResultWithdrawals
from aggregator.store.scheduled_withdrawals import ScheduledWithdrawal, read_scheduled
from datavector.errors import DiskFull, ProtocolError, QuotaExceeded
from datavector.utils.log import LogFields
from datavector.utils.paths import glob
from datavector.wire.v1.exchange_pb2 import Account, Erasure, FileInfo, SentResults, SentVector
from datavector.wire.withdrawals import MAX_VECTORS_PER_WITHDRAWAL

logger = logging.getLogger(__name__)

MAX_REVISIONS = 30_000  # per hospital; a request has about three
ERASURES_IN_ACCOUNT = 50  # every poll carries these; the earlier ones are a download
EARLIER_ERASURES = "earlier-erasures"


class Accounts:
    def __init__(self, store: Store, resources: ResourceView) -> None:
        self._store = store
        self._resources = resources

    def accept(self, hospital: str, erasures: Collection[Erasure], *, is_leaving: bool) -> None:
        """Store what is new in these requests, and carry out those that are due.

        Args:
            is_leaving: The hospital withdraws everything, which makes all its requests due.
        """
        stored = {request.name: request for request in self._requests(hospital)}
        received = {digest for _, digest in self._vectors(hospital)}
        external = {version.name for version in self._resources.versions() if hospital not in version.hospitals}
        for erasure in erasures:
            earlier = stored.get(erasure.name)
            request = _parse(hospital, erasure, received, earlier)
            if erasure.withdrawn and not request.withdrawn_at:  # a restore has undone the withdrawal
                in_force = {results.version for results in self._results(hospital)}
                revoked = request.results & {*erasure.revoked_versions, *in_force} - external
                request = request.model_copy(update={"withdrawn_at": utc_now(), "revoked": revoked})
            needs_no_model = not request.vectors and request.results <= external
            is_due = needs_no_model or request.is_due(utc_now())
            if request == earlier and (request.withdrawn_at or not is_due):
                continue
            if len(glob(self._store.root, f"withdrawn/scheduled.{hospital}.*")) >= MAX_REVISIONS:
                raise QuotaExceeded(f"{hospital!r} has too many erasures", remedy="tell the aggregator's team")
            if is_due:
                self._carry_out(request)
            else:
                for version in request.results & external:  # these only leave the report
                    ResultWithdrawals(self._store.root).record(hospital, version)
                request.save(self._store.root)
            logger.info(LogFields({"hospital": hospital, "erasure": request.name, "deadline": str(request.deadline)}))
        for request in self._requests(hospital) if is_leaving else ():
            if not request.withdrawn_at:
                self._carry_out(request)

    def describe(self, hospital: str, base_digests: Collection[str] = ()) -> Account:
        """Return a hospital's account. Overdue requests are carried out first, in case the reconciler is down."""
        for request in self._requests(hospital):
            if request.is_due(utc_now()) and not request.withdrawn_at:
                with suppress(DiskFull):  # its vectors count as withdrawn anyway
                    self._carry_out(request)
        in_force = self._vectors(hospital) - {
            (vector.base_digest, f"sha256:{vector.sha256}") for vector in self._resources.withdrawn_vectors(hospital)
        }
        requests = self._requests(hospital)
        earlier = _serialise_earlier(requests)
        download = FileInfo(name=EARLIER_ERASURES, size=len(earlier), sha256=hashlib.sha256(earlier).hexdigest())
        account = Account(
            erasures=map(_to_message, requests[-ERASURES_IN_ACCOUNT:]),
            earlier_erasures=download if earlier else None,
            vectors=(_sent_vector(*vector) for vector in sorted(in_force)),
            results=self._results(hospital),
            base_digests=base_digests,
            now=int(utc_now().timestamp()),
            restored=last_restore_ns(self._store),
        )
        records = read_withdrawals(self._store.root, hospital)
        if any(records.standing(withdrawal.base) for withdrawal in records.withdrawals):
            account.withdrawn.extend(self._resources.last_withdrawn(hospital))
            for version in self._resources.versions():
                if records.standing(version.spec.base_model_ref):
                    account.withdrawn_results.add(base_digest=version.spec.base_model_ref, version=version.name)
        return records.add_to(account)

    def earlier_erasures(self, hospital: str) -> bytes:
        """Return the content of the download that a hospital's account refers to."""
        return _serialise_earlier(self._requests(hospital))

    def revoked_with(self, hospital: str, results: Collection[str]) -> list[str]:
        """Return the versions that an erasure of the hospital's results on these versions would revoke."""
        listed = (version for version in self._resources.versions() if version.name in results)
        return [version.name for version in listed if hospital in version.hospitals]

    def _requests(self, hospital: str) -> list[ScheduledWithdrawal]:
        return [request for request in read_scheduled(self._store.root) if request.hospital == hospital]

    def _carry_out(self, request: ScheduledWithdrawal) -> None:
        request.carry_out(self._store.root, self._resources.versions(), utc_now())
        self._resources.reload_withdrawals()

    def _vectors(self, hospital: str) -> set[tuple[str, str]]:
        """Return the base model and digest of each vector that a resource names as the hospital's."""
        specs = (vector.spec for vector in self._resources.vectors())
        vectors = {(spec.base_model_ref, spec.artifact.digest) for spec in specs if spec.hospital == hospital}
        for version in self._resources.versions():
            sources = (source for source in version.sources if source.hospital == hospital)
            vectors.update((version.spec.base_model_ref, source.digest) for source in sources)
        return vectors

    def _results(self, hospital: str) -> Iterator[SentResults]:
        stored = ResultWithdrawals(self._store.root).versions_with_results(hospital)
        for version in self._resources.versions():
            scores = version.status.evaluation  # these outlast the files
            if version.name in stored or (scores and hospital in scores.hospitals):
                yield SentResults(base_digest=version.spec.base_model_ref, version=version.name)


def _parse(
    hospital: str, erasure: Erasure, received: Collection[str], earlier: ScheduledWithdrawal | None
) -> ScheduledWithdrawal:
    """Combine a message with the `earlier` revisions of its request. A new one is dated by the aggregator's clock."""
    now = int(utc_now().timestamp())
    requested, deadline = erasure.requested, erasure.deadline
    if erasure.HasField("within"):
        requested, deadline = now, min(deadline, now + erasure.within)
    vectors = frozenset((vector.base_digest, f"sha256:{vector.sha256}") for vector in erasure.vectors)
    remedy = "use a matching version of the agent"
    if len(vectors) + len(erasure.results) + len(erasure.base_digests) > MAX_VECTORS_PER_WITHDRAWAL:
        raise ProtocolError(f"an erasure lists more than {MAX_VECTORS_PER_WITHDRAWAL:,} uploads", remedy=remedy)
    try:
        return ScheduledWithdrawal(
            hospital=hospital,
            name=erasure.name,
            requested_at=earlier.requested_at if earlier else datetime.fromtimestamp(requested, UTC),
            deadline=datetime.fromtimestamp(deadline, UTC),
            bases=frozenset(erasure.base_digests),
            vectors=vectors,
            verified=frozenset(digest for _, digest in vectors if digest in received),
            results=frozenset(erasure.results),
        ).combine(earlier)
    except (ValueError, OverflowError, OSError) as error:
        raise ProtocolError("an erasure has an invalid name, time or digest", remedy=remedy) from error


def _serialise_earlier(requests: Sequence[ScheduledWithdrawal]) -> bytes:
    return Account(erasures=map(_to_message, requests[:-ERASURES_IN_ACCOUNT])).SerializeToString(deterministic=True)


def _to_message(request: ScheduledWithdrawal) -> Erasure:
    return Erasure(
        name=request.name,
        requested=int(request.requested_at.timestamp()),
        deadline=int(request.deadline.timestamp()),
        base_digests=sorted(request.bases),
        vectors=(_sent_vector(*vector) for vector in sorted(request.vectors)),
        results=sorted(request.results),
        withdrawn=int(request.withdrawn_at.timestamp()) if request.withdrawn_at else 0,
        revoked_versions=sorted(request.revoked),
    )


def _sent_vector(base_digest: str, digest: str) -> SentVector:
    return SentVector(base_digest=base_digest, sha256=digest.removeprefix("sha256:"))
