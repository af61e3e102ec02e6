"""The client of an air-gapped hospital, which makes the same calls through offline bundles (`*.letter`).

A call whose reply has not arrived yet raises NotReady, or returns an empty reply if it only uploads data: a vector or
an evaluation report.
"""

import hashlib
import logging
import shutil
from collections.abc import Callable, Iterator, Set
from contextlib import AbstractContextManager
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, Self, Unpack

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles, ConnectionOptions
from agent.transport.disclosure_ledger import Disclosure, EntryKind, EntryState, Ledger
from agent.transport.offline_spool import QUERIES, OfflineSpool
from datavector.errors import AlreadyWithdrawn, DataVectorError, NotReady, TryAgain, UsageError
from datavector.pki.certificate import AGGREGATOR, Identity
from datavector.utils.console import ProgressCallback
from datavector.wire.names import POLL, SUBMIT_EVALUATION, EvaluationReceipt, PollRequest
from datavector.wire.offline_bundles import request_digest
from datavector.wire.upload_chunks import parse_upload_message
from datavector.wire.v1.exchange_pb2 import (
    BeginUploadReply,
    FetchRequest,
    FileInfo,
    UploadReply,
    VectorInfo,
    WithdrawReply,
    WithdrawRequest,
)

logger = logging.getLogger(__name__)

CARRY_REMEDY = "carry this hospital's bundle to the aggregator, and its answer back"


class OfflineClient(Client):
    """A client that answers each call from the aggregator's last bundle, and spools it for the hospital's next one.

    Clients may be nested. The outermost one imports the incoming bundle on entry and writes the outgoing one on exit.

    Args:
        medium: the folder through which bundles are exchanged, such as a USB drive.
        state: the agent's state folder.
        poll_request: the request for a model to evaluate, which every bundle repeats.
        may_write_work: says whether spooled vectors and reports may go into a bundle now.
        options: passed on to `Connection`; only `hospital` and `reading` have an effect.
    """

    ledger: Ledger
    SUCCESS_STATE: ClassVar[EntryState] = "written"
    _nesting_depth: ClassVar[int] = 0

    def __init__(
        self,
        medium: Path,
        state: Path,
        poll_request: PollRequest,
        files: CertificateFiles,
        *,
        ledger: Ledger,
        may_write_work: Callable[[], bool],
        **options: Unpack[ConnectionOptions],
    ) -> None:
        super().__init__("a letter", files, ledger=ledger, **options)  # the ledger shows this text as the address
        if not self.hospital:
            raise UsageError(f"{files.certificate} is a reader's", remedy="only hospitals write offline bundles")
        self._spool = OfflineSpool(state, medium, poll_request, self.report.identity, files, ledger)
        self._may_write_work = may_write_work
        self._needs_bundle = not options.get("reading")  # whether the command fails if no bundle can be written

    def __enter__(self) -> Self:
        if not OfflineClient._nesting_depth:
            self._spool.import_bundle()
        OfflineClient._nesting_depth += 1
        return super().__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        OfflineClient._nesting_depth -= 1
        super().__exit__(kind, error, trace)
        if OfflineClient._nesting_depth:
            return
        try:
            self._spool.export_bundle(self._may_write_work)
        except DataVectorError as failure:
            if isinstance(error, NotReady) or (error is None and self._needs_bundle):
                raise
            logger.warning("%s", failure)

    def unary[Result](self, method: str, request: Any, _reply_type: type[Result]) -> Result:
        """Return the stored reply to a read-only query. Spool any other call, and return an empty reply."""
        logger.debug("offline call %s", method)
        if method in QUERIES:
            if method == "DescribeRelease" and (request.newest or request.version):
                option = "--newest" if request.newest else "--version"
                raise UsageError("offline bundles bring the model that is served", remedy=f"leave {option} out")
            fetched_versions = {*getattr(request, "held", ())}  # the releases that the caller has downloaded
            stored_reply = self._spool.query(method, request)
            if stored_reply is None:
                raise NotReady("the aggregator has not answered that yet", remedy=CARRY_REMEDY)
            reply: Any = _reply_type.FromString(stored_reply)  # type: ignore[attr-defined]
            if method == POLL:
                # The stored reply may also cover releases that other commands asked about.
                reply.revoked[:] = fetched_versions.intersection(reply.revoked)
            return reply  # type: ignore[no-any-return]
        content = request.SerializeToString(deterministic=True)
        self._spool.enqueue(method, hashlib.sha256(content).hexdigest(), [content])
        if method == "BeginUpload" and (stored_reply := self._spool.reply(method, request_digest(request))):
            reply = BeginUploadReply.FromString(stored_reply)
            # A bundle always holds the whole vector, so the offset of a partial upload is ignored.
            return reply if reply.committed else BeginUploadReply()  # type: ignore[return-value]
        if method == SUBMIT_EVALUATION:
            self._spool.mark_handled("version")  # do not evaluate this release again
            acknowledgement: Any = EvaluationReceipt(said="the report is in the bundle")  # a released name
            return acknowledgement  # type: ignore[no-any-return]
        return _reply_type()

    def ask_if_revoked(self, versions: Set[str]) -> None:
        """Make every further bundle ask whether these versions are revoked."""
        self._spool.ask_if_revoked(versions)

    def revoked_versions(self) -> set[str]:
        """Return what the aggregator's last bundle has revoked."""
        return self._spool.revoked_versions()

    def _fetch_remainder(
        self, _request: FetchRequest, info: FileInfo, partial: Path, on_progress: ProgressCallback | None
    ) -> None:
        source = self._spool.file(info.sha256)
        if source is None:
            raise NotReady(f"{info.name} has not arrived in any bundle", remedy=CARRY_REMEDY)
        shutil.copyfile(source, partial)
        if on_progress:
            on_progress(info.size, info.size)

    def announcing(self, info: VectorInfo) -> AbstractContextManager[Disclosure]:
        if (info.base_digest, info.sha256) in self.ledger.vectors(withdrawn=True):
            raise AlreadyWithdrawn("this vector was withdrawn", remedy="train with another seed or other images")
        return super().announcing(info)

    def send_upload(self, messages: Iterator[bytes]) -> UploadReply:
        """Spool the upload, and return an empty reply. Raise TryAgain if a withdrawal cut the stream short."""
        first = next(messages)
        last = first
        info = parse_upload_message(first).open.vector  # type: ignore[union-attr]

        def all_messages() -> Iterator[bytes]:
            nonlocal last
            yield first
            for message in messages:
                last = message
                yield message

        self._spool.enqueue("Upload", info.sha256, all_messages())
        last_request = parse_upload_message(last)
        if isinstance(last_request, memoryview) or not last_request.HasField("final"):
            self._spool.discard("Upload")
            raise TryAgain("the vector is not in the bundle, as this hospital withdrew", remedy="run it again")
        self._spool.mark_handled("network", "anew")  # the two kinds of request to retrain
        return UploadReply()

    def with_retries[Result](self, attempt: Callable[[], Result], sending: Disclosure | None = None) -> Result:
        """Make a single attempt: no reply can arrive before the next bundle."""
        if sending is not None:
            sending.require_consent()
        return attempt()

    def server_identity(self) -> str:
        if not self._spool.has_aggregator_key():
            raise NotReady("the aggregator has not written yet", remedy=CARRY_REMEDY)
        return Identity(self.report.identity.trust_domain, AGGREGATOR).uri

    def _withdraw(self, what: str, method: str, request: WithdrawRequest) -> WithdrawReply:
        """Return the stored reply to a withdrawal. If there is none yet, spool the request and raise NotReady."""
        is_replay = method == "RepeatWithdrawal"  # goes into every bundle, since the aggregator may have lost it
        stored_reply = self._spool.reply(method, request_digest(request), consume=what == EntryKind.WITHDRAWAL)
        if stored_reply is None or is_replay:
            super()._withdraw(what, method, request)
        if what == EntryKind.WITHDRAWAL:  # makes a pending preview obsolete
            self._spool.discard("PreviewWithdrawal")
        if stored_reply is None:
            raise NotReady("the aggregator has not answered that yet", remedy=CARRY_REMEDY)
        if not is_replay:
            self._needs_bundle = False
        return WithdrawReply.FromString(stored_reply)
