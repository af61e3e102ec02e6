"""The agent's gRPC client.

Everything that leaves the hospital goes through this module. A vector, report or withdrawal is sent only after the
server has proved that it is the aggregator, and after the ledger has recorded it.
"""

import hashlib
import logging
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import ClassVar, Unpack

import grpc
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from agent.transport.connection import CertificateFiles, Connection, ConnectionOptions
from agent.transport.disclosure_ledger import WITHDRAWALS, Disclosure, EntryKind, EntryState, Ledger
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import ArtifactError, ProtocolError, TryAgain
from datavector.utils.console import ProgressCallback
from datavector.utils.fs import atomic_write, fsync, sha256_file, translate_disk_full
from datavector.utils.paths import is_file
from datavector.wire.names import (
    POLL,
    SUBMIT_EVALUATION,
    EvaluationReceipt,
    EvaluationReport,
    PollRequest,
    PollResponse,
)
from datavector.wire.upload_chunks import CHUNK_BYTES, require_fits
from datavector.wire.v1.exchange_pb2 import (
    Account,
    AgentLimits,
    BeginUploadReply,
    Chunk,
    DescribeReleaseReply,
    DescribeReleaseRequest,
    DescribeReply,
    DescribeRequest,
    Erasure,
    FetchRequest,
    FileInfo,
    SentVector,
    UploadReply,
    VectorInfo,
    WithdrawReply,
    WithdrawRequest,
)
from datavector.wire.withdrawals import MAX_VECTORS_PER_WITHDRAWAL

logger = logging.getLogger(__name__)


class Client(Connection):
    """The aggregator's RPCs. Those that disclose data are recorded in the ledger.

    Args:
        ledger: the disclosure ledger. Without one, only the read-only calls work.
        options: passed on to `Connection`.

    Attributes:
        SUCCESS_STATE: the ledger state of a message that was sent without an error.
    """

    SUCCESS_STATE: ClassVar[EntryState] = "sent"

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
        self._earlier_erasures: dict[str, Account] = {}  # the last download, by its SHA-256

    # --- Read-only calls

    def describe(self) -> DescribeReply:
        """Return this hospital's name at the aggregator, and the aggregator's policies with their base models."""
        reply = self.with_retries(lambda: self.unary("Describe", DescribeRequest(), DescribeReply))
        for policy in reply.policies:
            self.complete_account(policy.account)
        return reply

    def complete_account(self, account: Account) -> None:
        """Add the erasures that are too many for a reply. They are downloaded only when they have changed.

        Raises:
            TryAgain: they have changed since the reply.
        """
        if not account.HasField("earlier_erasures"):
            return
        info = account.earlier_erasures
        if info.sha256 not in self._earlier_erasures:
            with TemporaryDirectory() as folder:
                try:
                    content = self.fetch(info, Path(folder) / "erasures").read_bytes()
                except (ArtifactError, ProtocolError) as error:
                    raise TryAgain("this hospital's erasures have just changed", remedy="try again") from error
            self._earlier_erasures = {info.sha256: Account.FromString(content)}
        account.erasures.extend(self._earlier_erasures[info.sha256].erasures)
        account.ClearField("earlier_erasures")

    def poll(
        self,
        policy: str = "",
        held: Iterable[str] = (),
        *,
        trains: bool = True,
        repeats_withdrawals: bool = False,
        limits: AgentLimits | None = None,
        images_read_for: int | None = None,
        corrected: Iterable[str] = (),
        serves: str | None = None,
    ) -> PollResponse:
        """Poll for a release to evaluate. The reply's version is empty if there is no new one.

        Args:
            policy: empty for the only policy.
            held: versions of which this hospital has a model. The reply names the revoked ones.
            trains: whether this hospital accepts requests to retrain.
            repeats_withdrawals: the caller repeats withdrawals that the reply lacks, and so confirms a restored store.
            limits: what the agent declines.
            images_read_for: the update for which it has looked for new images; None if it will not look.
            corrected: versions that it would evaluate again, with corrected labels.
            serves: the version behind its personalised model, for which an erasure waits; None if it does not say.
        """
        request = PollRequest(
            policy=policy,
            held=held,
            only_looks=not trains,
            repeats_withdrawals=repeats_withdrawals,
            limits=limits,
            images_read_for=images_read_for,
            corrected=corrected,
            serves=serves,
        )
        return self.with_retries(lambda: self.unary(POLL, request, PollResponse))

    def describe_release(
        self, policy: str = "", *, newest: bool = False, allow_none: bool = False
    ) -> DescribeReleaseReply:
        """Describe the release that a policy currently serves.

        Args:
            policy: empty for the only policy.
            newest: describe the newest Ready release, even if the policy's quality gate keeps it from being served.
            allow_none: return an empty version if the aggregator is certain that there is no release.
        Raises:
            NotReady: there is no such release.
            NotFound: `policy` is empty, but there is not exactly one policy.
        """
        request = DescribeReleaseRequest(policy=policy, newest=newest, allow_none=allow_none)
        return self.with_retries(lambda: self.unary("DescribeRelease", request, DescribeReleaseReply))

    def describe_version(self, version: str) -> DescribeReleaseReply:
        """Describe the release of a finished version that has passed its gate, whether or not it is served.

        Raises:
            NotFound: there is no such version.
            NotReady: it is withheld after a restore.
        """
        request = DescribeReleaseRequest(version=version)
        reply = self.with_retries(lambda: self.unary("DescribeRelease", request, DescribeReleaseReply))
        if reply.version != version:  # an older aggregator ignores the name
            raise ProtocolError(f"the aggregator offers {reply.version} for {version}", remedy="have it upgraded")
        return reply

    def fetch(
        self,
        info: FileInfo,
        target: Path,
        *,
        base_digest: str | None = None,
        weights_of: str | None = None,
        release: str | None = None,
        on_progress: ProgressCallback | None = None,
    ) -> Path:
        """Download one file to `target`, resuming a partial download, and return `target`.

        One of `base_digest`, `weights_of` and `release` names the source, except for an account's file.

        Args:
            info: the file's name, size and checksum, as the aggregator announced them.
            base_digest: digest of a base model.
            weights_of: version of a merged model, for its safetensors weights.
            release: version of a merged model, for a file of its release folder.
            on_progress: called with the bytes done and the total.
        Raises:
            ArtifactError: the checksum differs from the announced one. The next attempt starts from scratch.
            DiskFull: no space is left. The partial download is kept.
        """
        if is_up_to_date(target, info):
            logger.debug("%s is already up to date", target)
            return target
        request = FetchRequest(
            base_digest=base_digest, visit=weights_of, release=release, sha256=info.sha256, file=info.name
        )
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = target.with_name(f".{target.name}.{info.sha256[:16]}.part")
        # If a resumed download has the wrong checksum, try once more from the start.
        for is_resumed in (is_file(partial), False):
            with translate_disk_full(target, needed=info.size):
                self.with_retries(lambda: self._fetch_remainder(request, info, partial, on_progress))
            sha256 = sha256_file(partial)
            if sha256 == info.sha256:
                break
            partial.unlink()
            if not is_resumed:
                raise ArtifactError(
                    f"{info.name} arrived with SHA-256 {sha256}, announced was {info.sha256}",
                    remedy="run it again; if it persists, the aggregator's copy is altered",
                )
            # A power cut can leave zeros in a partial file.
            logger.warning("the partial download of %s is damaged; fetching it from the start", info.name)
        partial.replace(target)
        fsync(target.parent)
        return target

    def _fetch_remainder(
        self, request: FetchRequest, info: FileInfo, partial: Path, on_progress: ProgressCallback | None
    ) -> None:
        with partial.open("ab") as file:
            request.offset = file.tell()
            if request.offset < info.size:
                logger.debug("RPC Fetch: %s from byte %d of %d", info.name, request.offset, info.size)
                with self.streaming(self._stub().Fetch(request)) as call:
                    for chunk in call:
                        if file.tell() + len(chunk.data) > info.size:
                            raise ProtocolError(
                                f"the aggregator sends more of {info.name} than the {info.size} bytes it announced",
                                remedy="tell the aggregator's team",
                            )
                        file.write(chunk.data)
                        self._mark_reachable()
                        if on_progress:
                            on_progress(file.tell(), info.size)
            file.flush()
            os.fsync(file.fileno())

    def relay(self, bundle: Path, reply: Path, on_progress: ProgressCallback) -> None:
        """Upload the file of requests from an air-gapped hospital (its offline bundle), and write the reply.

        Both files are encrypted end to end.
        """
        size = bundle.stat().st_size
        logger.debug("RPC Post: %d bytes", size)

        def chunks() -> Iterator[bytes]:
            with bundle.open("rb") as file:
                while block := file.read(CHUNK_BYTES):
                    on_progress(file.tell(), size)
                    yield Chunk(data=block).SerializeToString()

        def attempt() -> None:
            send = self._get_channel().stream_stream(
                "/datavector.v1.Exchange/Post", response_deserializer=Chunk.FromString
            )
            with atomic_write(reply) as file, self.streaming(send(chunks())) as call:
                for chunk in call:
                    file.write(chunk.data)

        self.with_retries(attempt)

    # --- Calls that are recorded in the ledger

    def withdraw(
        self, base_digest: str = "", *, reason: str = "", preview: bool = False, erasures: Sequence[Erasure] = ()
    ) -> WithdrawReply:
        """Permanently withdraw this hospital's vectors of one base model, or of all.

        Args:
            preview: only ask what would be revoked.
        """
        ledger = self._require_ledger(EntryKind.WITHDRAWAL)
        sent = ledger.vectors()
        request = WithdrawRequest(
            base_digest=base_digest, reason=reason, sent=_to_messages(sent), preview=preview, erasures=erasures
        )
        if preview:
            return self._withdraw(EntryKind.WITHDRAWAL_PREVIEW, "PreviewWithdrawal", request)
        ledger.withdrawal_records().add_to(request)
        return self._withdraw(EntryKind.WITHDRAWAL, "Withdraw", request)

    def preview_erasure(
        self, vectors: Iterable[tuple[str, str]], results: Iterable[str], *, sends_replacement: bool
    ) -> WithdrawReply:
        """Ask what the withdrawal of only these vectors, and of the results on these versions, would cost."""
        request = WithdrawRequest(
            sent=_to_messages(vectors),
            results=results,
            only_sent=True,
            preview=True,
            sends_replacement=sends_replacement,
        )
        return self._withdraw(EntryKind.WITHDRAWAL_PREVIEW, "PreviewWithdrawal", request)

    def replay_withdrawals(
        self, erasures: Sequence[Erasure] = (), *, even_if_empty: bool = False
    ) -> WithdrawReply | None:
        """Send the `erasures`, and all withdrawals and rejoins again, which a restored aggregator may lack.

        Returns:
            The aggregator's reply; None if there were none, and so no call was made.
        """
        ledger = self._require_ledger(EntryKind.WITHDRAWAL)
        vectors = _to_messages(ledger.vectors(withdrawn=True))
        results = ledger.withdrawn_results()
        records = ledger.withdrawal_records()
        if not (vectors or results or records or erasures or even_if_empty):
            return None
        evaluated = (entry.base for entry in ledger.entries() if entry.what == EntryKind.EVALUATION and entry.base)
        bases = sorted({*evaluated, *(base for base, _ in ledger.vectors())})
        request = WithdrawRequest(sent=vectors, results=results, only_sent=True, base_digests=bases, erasures=erasures)
        records.add_to(request)
        reply = self._withdraw(EntryKind.WITHDRAWAL_REPLAY, "RepeatWithdrawal", request)
        self.complete_account(reply.account)
        return reply

    def _withdraw(self, what: str, method: str, request: WithdrawRequest) -> WithdrawReply:
        with self._sending(what, request, base=request.base_digest):
            return self.with_retries(lambda: self.unary(method, request, WithdrawReply))

    def submit_evaluation(self, report: EvaluationReport, base: BaseModelFolder) -> EvaluationReceipt:
        """Send the report on a release: evaluation results, or the reason for declining."""
        with self._sending(EntryKind.EVALUATION, report, base=base.digest, version=report.version) as sending:
            return self.with_retries(lambda: self.unary(SUBMIT_EVALUATION, report, EvaluationReceipt), sending)

    def begin_upload(self, info: VectorInfo) -> BeginUploadReply:
        """Announce a vector, and get the offset at which `send_upload` resumes. Does not retry."""
        return self.unary("BeginUpload", info, BeginUploadReply)

    def send_upload(self, messages: Iterator[bytes]) -> UploadReply:
        """Stream serialised UploadRequests: open, chunk*, final. Does not retry.

        A stalled link is detected here, by gRPC no longer pulling messages. gRPC's keepalive cannot detect it, because
        the ping is queued behind the blocked write.
        """
        logger.debug("RPC Upload")
        last_progress = time.monotonic()

        def tracked_messages() -> Iterator[bytes]:
            nonlocal last_progress
            for message in messages:
                last_progress = time.monotonic()
                yield message

        send = self._get_channel().stream_unary(
            "/datavector.v1.Exchange/Upload", response_deserializer=UploadReply.FromString
        )
        with self.streaming(send.future(tracked_messages())) as call:
            while time.monotonic() - last_progress < self._stall_seconds:
                with suppress(grpc.FutureTimeoutError):
                    reply: UploadReply = call.result(timeout=self._stall_seconds / 10)
                    return reply
        raise self._unreachable_error("it takes no more bytes")

    def announcing(self, info: VectorInfo) -> AbstractContextManager[Disclosure]:
        """Return a context that records a vector's announcement (its digest and image counts) in the ledger."""
        return self._sending(EntryKind.ANNOUNCEMENT, info, base=info.base_digest, version=info.start)

    def sending_vector(self, info: VectorInfo) -> AbstractContextManager[Disclosure]:
        """Return a context that records a vector's upload in the ledger."""
        return self._sending(
            EntryKind.VECTOR, bytes=info.size, sha256=info.sha256, base=info.base_digest, version=info.start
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
    ) -> AbstractContextManager[Disclosure]:
        """Record the sending of a message or a file in the ledger."""
        ledger = self._require_ledger(what)
        payload = None
        if message is not None:
            require_fits(message, f"the {message.DESCRIPTOR.name}")
            content = message.SerializeToString(deterministic=True)
            payload = MessageToDict(message)
            if what == EntryKind.WITHDRAWAL_REPLAY:
                payload = ledger.without_replayed(payload)
            bytes = len(content)
            sha256 = hashlib.sha256(content).hexdigest()
        to = f"{self.address} ({self.server_identity()})"
        if what not in WITHDRAWALS:
            self._check_images(message)  # after `server_identity`, which waits for the end of an outage
        return ledger.sending(
            what,
            to=to,
            bytes=bytes,
            sha256=sha256,
            base=base,
            version=version,
            payload=payload,
            success_state=self.SUCCESS_STATE,
        )

    def _require_ledger(self, what: str) -> Ledger:
        if self.ledger is None:
            raise ProtocolError(f"no ledger is there to record the {what}", remedy="give the agent a state folder")
        return self.ledger


def _to_messages(vectors: Iterable[tuple[str, str]]) -> list[SentVector]:
    newest = [*vectors][-MAX_VECTORS_PER_WITHDRAWAL:]
    return [SentVector(base_digest=base, sha256=sha256) for base, sha256 in newest]


def is_up_to_date(path: Path, info: FileInfo) -> bool:
    """Whether `path` is the file that the aggregator announced."""
    return is_file(path) and path.stat().st_size == info.size and sha256_file(path) == info.sha256


def safe_join(folder: Path, name: str) -> Path:
    """Join `folder` and a file name from the aggregator, guarding against path traversal.

    Raises:
        ProtocolError: the name is absolute, leads upwards, or is not made of plain parts joined by "/".
    """
    if any(part in ("", ".", "..") for part in name.split("/")) or "\\" in name or "\0" in name:
        raise ProtocolError(
            f"the aggregator names a file {name!r}", remedy="do not trust it: ask the aggregator's team"
        )
    return folder / name
