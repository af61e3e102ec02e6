"""The calls that an agent makes to the aggregator.

Everything that leaves the building goes through this module. A vector, sum or withdrawal is sent only after the server
has shown that it is the aggregator, and after the ledger has a line for it.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import ClassVar, Unpack

import grpc
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from agent.transport.connection import CertificateFiles, Connection, ConnectionOptions
from agent.transport.disclosure_ledger import EntryState, Ledger, Sending, What
from datavector.artifacts.base_model import BaseModel
from datavector.errors import ArtifactError, NotFound, OtherVersion, ProtocolError
from datavector.utils.console import Progress, print_line
from datavector.utils.fs import atomic_write, disk_full_at, fsync, sha256_file
from datavector.wire.upload_chunks import CHUNK
from datavector.wire.v1.exchange_pb2 import (
    BeginUploadReply,
    BeginVisitReply,
    BeginVisitRequest,
    Chunk,
    DescribeReleaseReply,
    DescribeReleaseRequest,
    DescribeReply,
    DescribeRequest,
    FetchRequest,
    FileInfo,
    SentVector,
    UploadReply,
    VectorInfo,
    VisitReply,
    VisitReport,
    WithdrawReply,
    WithdrawRequest,
)


class Client(Connection):
    """The aggregator's calls. Those that send something are recorded in the ledger.

    Args:
        ledger: their record. Without one, they fail.
        options: those of `Connection`.

    Attributes:
        arrives: the state in the ledger of what was sent without an error.
    """

    arrives: ClassVar[EntryState] = "sent"

    def __init__(
        self,
        address: str,
        files: CertificateFiles,
        *,
        ledger: Ledger | None = None,
        **options: Unpack[ConnectionOptions],
    ) -> None:
        super().__init__(address, files, **options)
        self.ledger = ledger

    # --- Calls that only ask

    def describe(self) -> DescribeReply:
        """The name by which the aggregator knows this hospital, and its policies with their base models."""
        return self.patiently(lambda: self.unary("Describe", DescribeRequest(), DescribeReply))

    def begin_visit(
        self, policy: str = "", held: Iterable[str] = (), *, as_guest: bool = False, trains: bool = True
    ) -> BeginVisitReply:
        """The newest release of a policy, for a look at it. Its version is empty if there is nothing new to look at.

        Args:
            policy: empty for the only policy.
            held: versions that this hospital has fetched. The reply names those that nobody may use any more.
            as_guest: asks for one of which a guest's sums are wanted.
            trains: true if this hospital may train on, when the site asks for that.
        """
        request = BeginVisitRequest(policy=policy, held=held, guest=as_guest, only_looks=not trains)
        return self.patiently(lambda: self.unary("BeginVisit", request, BeginVisitReply))

    def describe_release(self, policy: str = "", *, newest: bool = False) -> DescribeReleaseReply:
        """The release of a policy that is served.

        Args:
            policy: empty for the only policy.
            newest: asks for the newest Ready one, even if the policy's gate holds it back.
        Raises:
            NotReady: there is no such release.
            NotFound: `policy` is empty, but there is not exactly one policy.
        """
        request = DescribeReleaseRequest(policy=policy, newest=newest)
        return self.patiently(lambda: self.unary("DescribeRelease", request, DescribeReleaseReply))

    def fetch(
        self,
        info: FileInfo,
        target: Path,
        *,
        base_digest: str | None = None,
        visit: str | None = None,
        release: str | None = None,
        on_progress: Progress | None = None,
    ) -> Path:
        """Downloads one file of a base model, a visit or a release. Goes on where an earlier try ended.

        Args:
            on_progress: called with the number of bytes done, and of all.
        Raises:
            ArtifactError: the file is not the one that was announced. The next try starts from nothing.
            DiskFull: no space is left. What arrived is kept for the next try.
        """
        if target.is_file() and target.stat().st_size == info.size and sha256_file(target) == info.sha256:
            return target
        request = FetchRequest(base_digest=base_digest, visit=visit, release=release, file=info.name)
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = target.with_name(f".{target.name}.{info.sha256[:16]}.part")
        for goes_on in (partial.is_file(), False):
            with disk_full_at(target, needed=info.size):
                self.patiently(lambda: self._fetch_rest(request, info, partial, on_progress))
            if (found := sha256_file(partial)) == info.sha256:
                break
            partial.unlink()
            if not goes_on:
                raise ArtifactError(
                    f"{info.name} arrived with SHA-256 {found}, announced was {info.sha256}",
                    remedy="run it again; if it persists, the aggregator's copy is altered",
                )
            # A power cut may leave zeros in what had arrived.
            print_line(f"what an earlier start had fetched of {info.name} is damaged; fetching it from its begin")
        partial.replace(target)
        fsync(target.parent)
        return target

    def _fetch_rest(self, request: FetchRequest, info: FileInfo, partial: Path, on_progress: Progress | None) -> None:
        with partial.open("ab") as file:
            request.offset = file.tell()
            if request.offset < info.size:
                with self.streaming(self._stub().Fetch(request)) as call:
                    for chunk in call:
                        if file.tell() + len(chunk.data) > info.size:
                            raise ProtocolError(
                                f"the aggregator sends more of {info.name} than the {info.size} bytes it announced",
                                remedy="tell the aggregation site",
                            )
                        file.write(chunk.data)
                        self._heard()
                        if on_progress:
                            on_progress(file.tell(), info.size)
            file.flush()
            os.fsync(file.fileno())

    def carry(self, letter: Path, answer: Path, on_progress: Progress) -> None:
        """Takes somebody's letter to the aggregator, and writes its answer. Nobody can read either on the way."""
        size = letter.stat().st_size

        def chunks() -> Iterator[bytes]:
            with letter.open("rb") as file:
                while block := file.read(CHUNK):
                    on_progress(file.tell(), size)
                    yield Chunk(data=block).SerializeToString()

        def attempt() -> None:
            send = self._connected().stream_stream(
                "/datavector.v1.Exchange/Post", response_deserializer=Chunk.FromString
            )
            with atomic_write(answer) as file, self.streaming(send(chunks())) as call:
                for chunk in call:
                    file.write(chunk.data)

        try:
            self.patiently(attempt)
        except OtherVersion as error:
            raise OtherVersion("the aggregation site is older than letters are", remedy="ask it to upgrade") from error

    # --- Calls that send something

    def withdraw(self, base_digest: str = "", *, reason: str = "", preview: bool = False) -> WithdrawReply:
        """Takes back this hospital's vectors of one base model, or of all. This cannot be undone.

        Args:
            preview: only asks what that would revoke. With a site that is too old to tell, this fails, and nothing is
                withdrawn.
        """
        sent = self._require_ledger(What.WITHDRAWAL).vectors()
        request = WithdrawRequest(base_digest=base_digest, reason=reason, sent=_messages(sent), preview=preview)
        what, method = (What.PREVIEW, "PreviewWithdrawal") if preview else (What.WITHDRAWAL, "Withdraw")
        return self._withdraw(what, method, request)

    def withdraw_again(self) -> bool:
        """Repeats earlier withdrawals, as an aggregation site may have lost them with its store.

        Returns:
            True if there were any.
        Raises:
            OtherVersion: the site is older, and would take back later vectors, too. Nothing was withdrawn.
        """
        if withdrawn := self._require_ledger(What.WITHDRAWAL).vectors(withdrawn=True):
            self._withdraw(What.AGAIN, "RepeatWithdrawal", WithdrawRequest(sent=_messages(withdrawn), only_sent=True))
        return bool(withdrawn)

    def _withdraw(self, what: str, method: str, request: WithdrawRequest) -> WithdrawReply:
        """Sends a withdrawal, the preview of one, or the repetition of an earlier one.

        No site may take a preview or a repetition for a new withdrawal:

        - A site of this version has a method for each.
        - The version before has no such methods, but reads `preview` and `only_sent` in Withdraw.
        - Older sites ignore these fields, and would withdraw everything. They are not asked.
        """

        def attempt() -> WithdrawReply:
            try:
                return self.unary(method, request, WithdrawReply)
            except OtherVersion:
                self._require_fields_read()
                return self.unary("Withdraw", request, WithdrawReply)

        with self._sending(what, request, base=request.base_digest):
            return self.patiently(attempt)

    def _require_fields_read(self) -> None:
        """Raises OtherVersion unless the site reads all fields of Withdraw.

        A site that does so answers BeginVisit with the seconds until the next call. In older sites, BeginVisit is
        another method, which finds no task.
        """
        with suppress(NotFound):
            if self.unary("BeginVisit", BeginVisitRequest(), BeginVisitReply).poll_seconds:
                return
        raise OtherVersion(
            "the aggregation site runs an older version of DataVector, which can neither tell beforehand what a "
            "withdrawal takes back, nor be told again of an earlier one",
            remedy="ask the site to upgrade; a withdrawal itself works there, too",
        )

    def complete_visit(self, report: VisitReport, base: BaseModel) -> VisitReply:
        """Sends what this hospital found in a release, or why it did not look."""
        with self._sending(What.VISIT, report, base=base.digest, version=report.version) as sending:
            return self.patiently(lambda: self.unary("CompleteVisit", report, VisitReply), sending)

    def begin_upload(self, info: VectorInfo) -> BeginUploadReply:
        """The durable offset from which `send_upload` goes on. One try."""
        return self.unary("BeginUpload", info, BeginUploadReply)

    def send_upload(self, messages: Iterator[bytes]) -> UploadReply:
        """Sends serialised UploadRequests: open, chunk*, final. One try.

        A link that takes no more bytes is noticed here, because gRPC stops asking for messages. gRPC's keepalive does
        not notice it: the keepalive waits behind the write that does not end.
        """
        moved = time.monotonic()

        def noting() -> Iterator[bytes]:
            nonlocal moved
            for message in messages:
                moved = time.monotonic()
                yield message

        send = self._connected().stream_unary(
            "/datavector.v1.Exchange/Upload", response_deserializer=UploadReply.FromString
        )
        with self.streaming(send.future(noting())) as call:
            while time.monotonic() - moved < self._stall_seconds:
                with suppress(grpc.FutureTimeoutError):
                    reply: UploadReply = call.result(timeout=self._stall_seconds / 10)
                    return reply
        raise self._unreachable("it takes no more bytes")

    def announcing(self, info: VectorInfo) -> AbstractContextManager[Sending]:
        """The ledger's lines around a vector's announcement, which tells its digest and the number of images."""
        return self._sending(What.ANNOUNCEMENT, info, base=info.base_digest, version=info.start)

    def sending_vector(self, info: VectorInfo) -> AbstractContextManager[Sending]:
        """The ledger's lines around an upload."""
        return self._sending(
            What.VECTOR, bytes=info.size, sha256=info.sha256, base=info.base_digest, version=info.start
        )

    def _sending(
        self,
        what: str,
        message: Message | None = None,
        *,
        bytes: int = 0,
        sha256: str = "",
        base: str = "",
        version: str = "",
    ) -> AbstractContextManager[Sending]:
        """The ledger's lines around a message or a file that is sent. The ledger keeps the whole message."""
        ledger, said = self._require_ledger(what), None
        if message is not None:
            content, said = message.SerializeToString(deterministic=True), MessageToDict(message)
            bytes, sha256 = len(content), hashlib.sha256(content).hexdigest()
        to = f"{self.address} ({self.server_identity()})"
        return ledger.sending(
            what, to=to, bytes=bytes, sha256=sha256, base=base, version=version, said=said, arrives=self.arrives
        )

    def _require_ledger(self, what: str) -> Ledger:
        if self.ledger is None:
            raise ProtocolError(f"no ledger is there to record the {what}", remedy="give the agent a state folder")
        return self.ledger


def _messages(vectors: Iterable[tuple[str, str]]) -> list[SentVector]:
    return [SentVector(base_digest=base, sha256=sha256) for base, sha256 in vectors]


def inside(folder: Path, name: str) -> Path:
    """The path in `folder` of a file that the aggregator names. No name may lead out of the folder.

    Raises:
        ProtocolError: the name is absolute, leads upwards, or is not made of plain parts joined by "/".
    """
    if any(part in ("", ".", "..") for part in name.split("/")) or "\\" in name or "\0" in name:
        raise ProtocolError(f"the aggregator names a file {name!r}", remedy="do not trust it: ask the aggregation site")
    return folder / name
