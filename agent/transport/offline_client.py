"""A hospital without any connection: the same calls as with one, in letters that somebody carries."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, Self, TypeVar, Unpack

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles, ConnectionOptions
from agent.transport.disclosure_ledger import EntryState, Ledger, Sending, What
from agent.transport.offline_spool import QUESTIONS, Letterbox
from datavector.errors import AlreadyWithdrawn, DataVectorError, NotReady, TryAgain, UsageError
from datavector.pki.certificate import AGGREGATOR, Bearer
from datavector.utils.console import Progress, print_line
from datavector.wire.offline_bundles import subject_of
from datavector.wire.upload_chunks import read_request
from datavector.wire.v1.exchange_pb2 import (
    BeginUploadReply,
    BeginVisitRequest,
    FetchRequest,
    FileInfo,
    UploadReply,
    VectorInfo,
    VisitReply,
    WithdrawReply,
    WithdrawRequest,
)

CARRY = "carry this hospital's letter to the site, and its answer back"

Result = TypeVar("Result")


class Post(Client):
    """The aggregator's calls. Each is answered by the site's last letter, and goes into this hospital's next one.

    That is written when the outermost of these clients is closed.

    Args:
        letters: the folder in which letters come and go, such as a stick.
        state: the agent's state folder.
        question: what every letter asks about releases.
        options: those of `Connection`, of which only `hospital` and `reading` count.
    """

    ledger: Ledger
    arrives: ClassVar[EntryState] = "written"
    _open: ClassVar[int] = 0  # of these clients, in this process

    def __init__(
        self,
        letters: Path,
        state: Path,
        question: BeginVisitRequest,
        files: CertificateFiles,
        *,
        ledger: Ledger,
        **options: Unpack[ConnectionOptions],
    ) -> None:
        super().__init__("a letter", files, ledger=ledger, **options)
        if not self.hospital:
            raise UsageError(f"{files.certificate} is a reader's", remedy="only hospitals write letters")
        self._box = Letterbox(state, letters, question, self.report.identity, files, ledger)
        self._needs_letter = not options.get("reading")  # false if the command's work is done without a new letter

    def __enter__(self) -> Self:
        if not Post._open:
            self._box.take()
        Post._open += 1
        return super().__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        Post._open -= 1
        super().__exit__(kind, error, trace)
        if Post._open:
            return
        try:
            self._box.write()
        except DataVectorError as failure:
            if isinstance(error, NotReady) or (error is None and self._needs_letter):
                raise
            print_line(f"warning: {failure}")

    def unary(self, method: str, request: Any, _reply: type[Result]) -> Result:
        if method in QUESTIONS:
            if getattr(request, "newest", False):
                raise UsageError("letters bring the model that is served", remedy="leave --newest out")
            held = {*getattr(request, "held", ())}
            if (told := self._box.ask(method, request)) is None:
                raise NotReady("the aggregation site has not answered that yet", remedy=CARRY)
            reply: Any = _reply.FromString(told)  # type: ignore[attr-defined]
            if method == "BeginVisit":
                reply.revoked[:] = held.intersection(reply.revoked)
            return reply  # type: ignore[no-any-return]
        content = request.SerializeToString(deterministic=True)
        self._box.keep(method, hashlib.sha256(content).hexdigest(), [content])
        if method == "BeginUpload" and (told := self._box.reply(method, subject_of(request))):
            reply = BeginUploadReply.FromString(told)
            return reply if reply.committed else BeginUploadReply()  # type: ignore[return-value]
        if method == "CompleteVisit":
            self._box.acted_on("version")
            return VisitReply(said="that is in the letter")  # type: ignore[return-value]
        return _reply()

    def _fetch_rest(self, _request: FetchRequest, info: FileInfo, partial: Path, on_progress: Progress | None) -> None:
        if (found := self._box.file(info.sha256)) is None:
            raise NotReady(f"{info.name} has come with no letter", remedy=CARRY)
        shutil.copyfile(found, partial)
        if on_progress:
            on_progress(info.size, info.size)

    def announcing(self, info: VectorInfo) -> AbstractContextManager[Sending]:
        if (info.base_digest, info.sha256) in self.ledger.vectors(withdrawn=True):
            raise AlreadyWithdrawn("this vector was withdrawn", remedy="train with another seed or other images")
        return super().announcing(info)

    def send_upload(self, messages: Iterator[bytes]) -> UploadReply:
        last = first = next(messages)
        info = read_request(first).open.vector  # type: ignore[union-attr]

        def everything() -> Iterator[bytes]:
            nonlocal last
            yield first
            for message in messages:
                last = message
                yield message

        self._box.keep("Upload", info.sha256, everything())
        end = read_request(last)
        if isinstance(end, memoryview) or not end.HasField("final"):
            self._box.forget("Upload")
            raise TryAgain("the vector is not in the letter, as this hospital withdrew", remedy="run it again")
        self._box.acted_on("network", "anew")
        return UploadReply()

    def patiently(self, attempt: Callable[[], Result], sending: Sending | None = None) -> Result:
        if sending is not None:
            sending.require_consent()
        return attempt()

    def server_identity(self) -> str:
        if not self._box.knows_site():
            raise NotReady("the aggregation site has not written yet", remedy=CARRY)
        return Bearer(self.report.identity.trust_domain, AGGREGATOR).uri

    def _withdraw(self, what: str, method: str, request: WithdrawRequest) -> WithdrawReply:
        is_again = method == "RepeatWithdrawal"  # which every letter says, as a site may have lost it
        told = self._box.reply(method, subject_of(request), once=what == What.WITHDRAWAL)
        if told is None or is_again:
            super()._withdraw(what, method, request)
        if what == What.WITHDRAWAL:  # nobody needs to know beforehand any more what that does
            self._box.forget("PreviewWithdrawal")
        if told is None:
            raise NotReady("the aggregation site has not answered that yet", remedy=CARRY)
        if not is_again:
            self._needs_letter = False
        return WithdrawReply.FromString(told)
