"""The spool of an air-gapped hospital: pending calls, and the aggregator's last replies.

A call stays in the spool, and is repeated in every outgoing bundle, until the aggregator has answered it. A lost bundle
therefore only costs time.

    calls/METHOD-SHA256/    the messages of a pending call, one file each
    asked/METHOD-SUBJECT    read-only queries, which every bundle repeats
    replies/METHOD-SUBJECT  the aggregator's last reply to each query or call
    files/SHA256            the files that these replies refer to
    key.pem                 private key that decrypts the aggregator's bundles
    post.json               the aggregator's public key, and the sequence numbers of the last bundles

SUBJECT is the digest of a request.

Tests: tests/agent/transport/test_offline_client.py, tests/integration/test_offline_bundles.py.
"""

import logging
import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Set
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import Message
from pydantic import BaseModel

from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import Ledger
from agent.transport.removable_media import copy_from_medium, copy_to_medium, original_stem, scan
from datavector.errors import (
    ArtifactError,
    CertificateError,
    DataVectorError,
    DiskFull,
    InternalError,
    TryAgain,
    UsageError,
)
from datavector.pki.certificate import AGGREGATOR, Identity, format_utc_minute, load_key
from datavector.pki.sealed_bundle import (
    Bundle,
    decode_public_key,
    encode_public_key,
    key_digest,
    load_or_create_key,
    next_sequence_number,
    read_bundle,
    write_bundle,
)
from datavector.utils.console import format_list, print_line
from datavector.utils.fs import atomic_write, fsync, locked, sha256_file, translate_disk_full, write_json
from datavector.utils.paths import glob, is_dir, is_file
from datavector.wire.error_status import error_from_refusal
from datavector.wire.names import POLL, SUBMIT_EVALUATION, EvaluationReceipt, PollRequest, PollResponse
from datavector.wire.offline_bundles import referenced_files, request_digest
from datavector.wire.v1.exchange_pb2 import (
    DescribeReleaseReply,
    DescribeReleaseRequest,
    DescribeReply,
    DescribeRequest,
    Part,
    UploadReply,
    VectorInfo,
    WithdrawReply,
    WithdrawRequest,
)

logger = logging.getLogger(__name__)

QUERIES: dict[str, type[Any]] = {  # read-only methods, with their reply types
    "Describe": DescribeReply,
    POLL: PollResponse,
    "DescribeRelease": DescribeReleaseReply,
}
CALLS = {  # the other methods, with their descriptions, in the order in which the aggregator must process them
    "Withdraw": "a withdrawal",
    "RepeatWithdrawal": "an earlier withdrawal",
    "Upload": "a vector",
    "BeginUpload": "an announcement",
    SUBMIT_EVALUATION: "an evaluation report",
    "PreviewWithdrawal": "a question",
}
WORK = ("Upload", "BeginUpload", SUBMIT_EVALUATION)  # the calls that were computed from images
SPOOL_FOLDER = "post"
MAX_QUERIES = 8  # older ones are dropped
MAX_CARRIED_VERSIONS = 100  # limit on the downloaded releases that a poll copies from the previous poll
REQUESTS: dict[str, type[Any]] = {  # request types of the calls whose reply is stored
    "BeginUpload": VectorInfo,
    "Withdraw": WithdrawRequest,
    "RepeatWithdrawal": WithdrawRequest,
    "PreviewWithdrawal": WithdrawRequest,
}
TRANSIENT_ERRORS = (DiskFull, InternalError, TryAgain)  # after these errors a call stays in the spool
_SHA256 = re.compile("[0-9a-f]{64}")


class _SpoolState(BaseModel):
    """The content of `post.json`; the attribute names are its keys.

    Attributes:
        site: the aggregator's public key, for which outgoing bundles are encrypted; "" before its first bundle.
        taken: sequence number of the last imported bundle.
        written: sequence number of the last exported bundle.
    """

    format: str = "datavector-post/1"
    site: str = ""
    taken: int = 0
    written: int = 0


class OfflineSpool:
    """Pending calls and stored replies, and their exchange with the removable medium.

    Args:
        state: the agent's state folder; the spool is its subfolder `post`.
        medium: the folder through which bundles are exchanged, such as a USB drive.
        poll_request: the poll request that every bundle repeats.
    """

    def __init__(
        self,
        state: Path,
        medium: Path,
        poll_request: PollRequest,
        hospital: Identity,
        files: CertificateFiles,
        ledger: Ledger,
    ) -> None:
        self._root = state / SPOOL_FOLDER
        self._bases = state / "bases"
        self._medium = medium
        self._key = self._root / "key.pem"
        self._poll_request = poll_request
        self._hospital = hospital
        self._files = files
        self._ledger = ledger
        for name in ("calls", "asked", "replies", "files"):
            (self._root / name).mkdir(mode=0o700, parents=True, exist_ok=True)

    # --- Calls and replies

    def enqueue(self, method: str, sha256: str, messages: Iterable[bytes]) -> None:
        """Spool a call atomically. It is repeated in every bundle until it is answered.

        Args:
            sha256: identifies the call: the digest of its message, or for an upload that of the vector.
        """
        folder = self._root / "calls" / f"{method}-{sha256}"
        staging = self._root / "half"
        with locked(self._root / "lock"), translate_disk_full(staging):
            shutil.rmtree(staging, ignore_errors=True)
            staging.mkdir()
            for number, message in enumerate(messages):
                (staging / f"{number:06}").write_bytes(message)
                fsync(staging / f"{number:06}")
            shutil.rmtree(folder, ignore_errors=True)
            staging.rename(folder)
            fsync(folder.parent)

    def discard(self, method: str) -> None:
        """Remove the pending calls of a method."""
        for call in glob(self._root / "calls", f"{method}-*"):
            shutil.rmtree(call)

    def query(self, method: str, request: Any) -> bytes | None:
        """Add a read-only query to all future bundles, and return its last reply, or None if there is none yet."""
        subject = self._subject(request)
        path = self._root / "asked" / f"{method}-{subject}"
        if isinstance(request, PollRequest) and is_file(path):  # other commands may have fetched other versions
            # `held` lists the downloaded releases, of which the reply names the revoked ones.
            earlier_versions = PollRequest.FromString(path.read_bytes()).held
            request.held.extend(sorted({*earlier_versions} - {*request.held})[-MAX_CARRIED_VERSIONS:])
        _write(path, request)
        return self.reply(method, subject)

    def reply(self, method: str, subject: str, *, consume: bool = False) -> bytes | None:
        """Return the aggregator's last reply, serialised, or None if there is none yet.

        Args:
            subject: the key that identifies the request, from `request_digest`.
            consume: delete the stored reply.
        Raises:
            DataVectorError: the aggregator rejected the request. Except for a query, the stored reply is then deleted.
        """
        path = self._root / "replies" / f"{method}-{subject}"
        if not is_file(path):
            return None
        part = Part.FromString(path.read_bytes())
        if consume or (part.HasField("refusal") and method not in QUERIES):
            path.unlink()
        if part.HasField("refusal"):
            raise error_from_refusal(part.refusal)
        return part.message

    def ask_if_revoked(self, versions: Set[str]) -> None:
        """Name just these versions in the poll that every bundle repeats, and leave the rest of that poll as it is."""
        path = self._root / "asked" / f"{POLL}-{self._subject(self._poll_request)}"
        request = PollRequest.FromString(path.read_bytes() if is_file(path) else self._poll_request.SerializeToString())
        if versions != {*request.held}:
            request.held[:] = sorted(versions)
            _write(path, request)

    def revoked_versions(self) -> set[str]:
        return {version for reply in self._stored_replies(POLL) for version in reply.revoked}

    def mark_handled(self, *fields: str) -> None:
        """Clear these fields of the stored poll reply, so that the agent does not act on them twice."""
        path = self._root / "replies" / f"{POLL}-{self._subject(self._poll_request)}"
        if is_file(path):
            part = Part.FromString(path.read_bytes())
            reply = PollResponse.FromString(part.message)
            for field in fields:
                reply.ClearField(field)
            part.message = reply.SerializeToString()
            _write(path, part)

    def _subject(self, request: Any) -> str:
        """Return the key of a query. Naming the only policy gives the same key as naming none."""
        policies = [policy.name for reply in self._stored_replies("Describe") for policy in reply.policies]
        if [getattr(request, "policy", "")] == policies:
            request = type(request).FromString(request.SerializeToString())
            request.ClearField("policy")
        return request_digest(request)

    def file(self, sha256: str) -> Path | None:
        """Return the file with this digest, if a bundle has brought it."""
        path = self._root / "files" / sha256
        return path if is_file(path) else None

    def has_aggregator_key(self) -> bool:
        """Whether a bundle from the aggregator has arrived, so that outgoing bundles can be encrypted for it."""
        return bool(self._read_state().site)

    # --- Incoming bundles

    def import_bundle(self) -> None:
        """Import the aggregator's newest bundle, if it is new. Unreadable bundles are logged and left in place."""
        if not is_dir(self._medium):
            raise UsageError(f"{self._medium} is no folder", remedy="plug in the removable medium, or make the folder")
        with locked(self._root / "lock"):
            self._import_newest()
        # Sequence numbers are Unix times.
        if timestamp := self._read_state().taken:
            logger.info("the aggregator wrote last on %s", format_utc_minute(datetime.fromtimestamp(timestamp, UTC)))

    def _import_newest(self) -> None:
        stem = f"to-{self._hospital.name}"
        contents = scan(self._medium)
        recipients = {key_digest(key.public_key()) for key in self._keys()}
        bundles = [
            bundle
            for bundle in contents.bundles
            if bundle.recipient_key_digest in recipients or original_stem(bundle.path) == stem
        ]
        unreadable = {path: error for path, error in contents.unreadable.items() if original_stem(path) == stem}
        for path, error in unreadable.items():
            logger.warning("%s is not taken: %s", path.name, error)
        last_number = self._read_state().taken
        if last_number and not bundles and not unreadable:
            logger.warning("%s.letter is not there: is this the right medium?", self._medium / stem)
        for bundle in bundles:
            if bundle.sequence == last_number:
                return
            try:
                self._import_file(bundle.path)
                return
            except (DataVectorError, OSError) as error:  # another copy, or an earlier bundle, may be usable
                logger.warning("%s is not taken: %s", bundle.path.name, error)

    def _import_file(self, path: Path) -> None:
        """Verify and decrypt a bundle, store its replies and files, and delete files that no reply refers to."""
        local_copy = self._root / "arrived"
        staging = self._root / "coming"
        state = self._read_state()
        copy_from_medium(path, local_copy)
        bundle = read_bundle(local_copy, self._files.ca)
        if bundle.sender != Identity(self._hospital.trust_domain, AGGREGATOR):
            raise CertificateError(f"it is by {bundle.sender}", remedy="do not trust it: ask the aggregator's team")
        if bundle.sequence < state.taken:
            raise TryAgain("a newer one was here before", remedy="carry this hospital's bundle to the aggregator again")
        key = self._decryption_key(bundle)
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir()
        for old in glob(self._root / "replies", "PreviewWithdrawal-*"):
            old.unlink()
        for content in bundle.decrypt_parts(key):
            part = Part.FromString(content)
            if part.method != "Fetch":
                self._process_reply(part)
            elif _SHA256.fullmatch(part.call):
                with (
                    translate_disk_full(staging),
                    (staging / part.call).open("ab" if part.message else "wb") as staged_file,
                ):
                    staged_file.write(part.message)  # an empty part starts the file
        for file in staging.iterdir():
            if sha256_file(file) == file.name:  # the aggregator cuts a file short if its model is revoked meanwhile
                file.replace(self._root / "files" / file.name)
        state.site = encode_public_key(bundle.reply_to)
        state.taken = bundle.sequence
        # Never reuse a number that the aggregator has seen, even if the state folder was lost or the clock reset.
        state.written = max(state.written, bundle.acknowledged)
        self._write_state(state)
        referenced = self._referenced_files()
        for file in (self._root / "files").iterdir():
            if file.name not in referenced:
                file.unlink()
        shutil.rmtree(staging)
        local_copy.unlink()

    def _keys(self) -> tuple[ec.EllipticCurvePrivateKey, ...]:
        return load_or_create_key(self._key), load_key(self._files.key)

    def _decryption_key(self, bundle: Bundle) -> ec.EllipticCurvePrivateKey:
        """Find the key that decrypts a bundle: the spool's, or for the first bundle the certificate's."""
        for key in self._keys():
            if bundle.is_encrypted_for(key):
                return key
        raise ArtifactError(
            "it is sealed for somebody else, or for a certificate that was renewed",
            remedy="carry this hospital's bundle to the aggregator, which then writes anew",
        )

    def _process_reply(self, part: Part) -> None:
        """Store one reply, update the ledger, and remove the answered call from the spool."""
        if not part.method:  # an error about the bundle as a whole
            logger.warning("%s", error_from_refusal(part.refusal))
            return
        rejection = error_from_refusal(part.refusal) if part.HasField("refusal") else None
        is_transient = isinstance(rejection, TRANSIENT_ERRORS)
        if not _SHA256.fullmatch(part.call) or part.method not in (*QUERIES, *CALLS):
            return
        if part.method not in ("BeginUpload", "PreviewWithdrawal", *QUERIES) or is_transient:
            level = logging.WARNING if rejection else logging.INFO
            call_name = CALLS.get(part.method, "a question")
            logger.log(level, "the aggregator's reply to %s: %s", call_name, rejection or _describe_reply(part))
        if is_transient:
            return
        if part.method in QUERIES:
            _write(self._root / "replies" / f"{part.method}-{part.call}", part)
            return
        self._ledger.record_reply(part.call, accepted=rejection is None)
        call = self._root / "calls" / f"{part.method}-{part.call}"
        if is_dir(call):
            if request_type := REQUESTS.get(part.method):
                subject = request_digest(request_type.FromString((call / f"{0:06}").read_bytes()))
                _write(self._root / "replies" / f"{part.method}-{subject}", part)
            shutil.rmtree(call)

    # --- Outgoing bundles

    def export_bundle(self, may_write_work: Callable[[], bool]) -> None:
        """Write the hospital's bundle to the medium, replacing the previous one.

        Args:
            may_write_work: asked if vectors or reports are pending. If it says no, the bundle has only the rest.
        Raises:
            DataVectorError: the medium is gone, full or write-protected. All calls stay in the spool.
        """
        if not is_dir(self._medium):
            raise UsageError(
                f"{self._medium} is gone, and no bundle is written", remedy="plug the medium in, and run this again"
            )
        path = self._medium / f"from-{self._hospital.name}.letter"
        queries = self._query_parts()
        outgoing = self._root / "leaving"
        with locked(self._root / "lock"):
            state = self._read_state()
            calls = [*self._pending_calls()]
            without_work = [call for call in calls if _method_of(call) not in WORK]
            if calls != without_work and not may_write_work():
                calls = without_work
            state.written = next_sequence_number(state.written)
            self._write_state(state)
            aggregator_key = decode_public_key(state.site) if state.site else None
            with (
                atomic_write(outgoing) as file,
                write_bundle(
                    file,
                    self._files.certificate,
                    self._files.key,
                    sequence=state.written,
                    acknowledged=state.taken,
                    recipient_key=aggregator_key,
                    reply_to=load_or_create_key(self._key).public_key(),
                ) as add_part,
            ):
                if aggregator_key:
                    add_part(Part(held=self._unneeded_files()).SerializeToString())
                    for call in calls:
                        method, _, sha256 = call.name.partition("-")
                        for message in sorted(call.iterdir()):
                            add_part(Part(method=method, call=sha256, message=message.read_bytes()).SerializeToString())
                    for part in queries:
                        add_part(part.SerializeToString())
            try:
                copy_to_medium(outgoing, path)
            finally:
                outgoing.unlink()
        size = f"{path.stat().st_size:,} bytes"
        methods = {_method_of(call) for call in calls} - {"BeginUpload"}
        if contents := format_list([CALLS[method] for method in CALLS if method in methods]):
            print_line(f"carry {path} to the aggregator: {size}, {contents}")
        else:
            print_line(f"{path} has nothing new: {size}; carry it to hear from the aggregator")

    def _pending_calls(self) -> Iterator[Path]:
        """Yield the pending calls in processing order. Delete those that are damaged or no longer have consent."""
        order = [*CALLS]
        for call in sorted((self._root / "calls").iterdir(), key=lambda folder: order.index(_method_of(folder))):
            method, _, sha256 = call.name.partition("-")
            # A truncated withdrawal could lose its base digest, and would then apply to all base models.
            # File 000000 is a call's first message. Uploads are verified by the aggregator.
            is_intact = method == "Upload" or sha256_file(call / f"{0:06}") == sha256
            if is_intact and self._ledger.may_send(sha256):
                yield call
            else:
                logger.debug("dropping the spooled call %s: %s", method, "withdrawn" if is_intact else "damaged")
                shutil.rmtree(call)

    def _query_parts(self) -> Iterator[Part]:
        """Yield the MAX_QUERIES most recent queries, after adding any missing standard one."""
        release = DescribeReleaseRequest(policy=self._poll_request.policy)
        standard = {"Describe": DescribeRequest(), POLL: self._poll_request, "DescribeRelease": release}
        for method, request in standard.items():
            if not is_file(self._root / "asked" / f"{method}-{self._subject(request)}"):
                self.query(method, request)
        oldest_first = sorted((self._root / "asked").iterdir(), key=lambda path: path.stat().st_mtime)
        for path in oldest_first[:-MAX_QUERIES]:
            path.unlink()
        for path in sorted(oldest_first[-MAX_QUERIES:], key=lambda path: path.name):
            method, _, subject = path.name.partition("-")
            yield Part(method=method, call=subject, message=path.read_bytes())

    def _unneeded_files(self) -> set[str]:
        """Digests of files that the aggregator need not send: local ones, and base models of other policies."""
        wanted: set[str] = set()
        unwanted: set[str] = set()
        for reply in self._stored_replies("Describe"):
            for policy in reply.policies:
                digests = {file.sha256 for file in policy.base_files}
                if self._poll_request.policy in ("", policy.name):
                    wanted |= digests
                else:
                    unwanted |= digests
        spooled = {file.name for file in (self._root / "files").iterdir()}
        return spooled | self._base_model_files() | (unwanted - wanted)

    def _referenced_files(self) -> set[str]:
        """Digests of the files that stored replies refer to, except those of installed base models."""
        replies = (reply for method in QUERIES for reply in self._stored_replies(method))
        return {file.sha256 for reply in replies for _, file in referenced_files(reply)} - self._base_model_files()

    def _stored_replies(self, method: str) -> list[Any]:
        """Parse the stored replies to a read-only method. A rejection gives an empty reply."""
        parts = (Part.FromString(path.read_bytes()) for path in glob(self._root / "replies", f"{method}-*"))
        return [QUERIES[method].FromString(part.message) for part in parts]

    def _base_model_files(self) -> set[str]:
        return {sha256_file(file) for file in glob(self._bases, "*/*") if is_file(file)}

    def _read_state(self) -> _SpoolState:
        path = self._root / "post.json"
        return _SpoolState.model_validate_json(path.read_bytes()) if is_file(path) else _SpoolState()

    def _write_state(self, state: _SpoolState) -> None:
        write_json(self._root / "post.json", state.model_dump(), mode=0o600)


def discard_spooled_work(state: Path) -> None:
    """Delete the vectors and reports that wait in a state folder's spool, and what a killed agent has left of any."""
    root = state / SPOOL_FOLDER
    if not is_dir(root):
        return
    with locked(root / "lock"):
        calls = [call for call in glob(root, "calls/*") if _method_of(call) in WORK]
        for call in [*glob(root, "half"), *calls]:
            shutil.rmtree(call)
        (root / "leaving").unlink(missing_ok=True)


def _method_of(call: Path) -> str:
    return call.name.partition("-")[0]


def _describe_reply(part: Part) -> str:
    if part.method == "Upload":
        return f"it has {UploadReply.FromString(part.message).vector}"
    if part.method == SUBMIT_EVALUATION:
        return EvaluationReceipt.FromString(part.message).said  # a released name
    reply = WithdrawReply.FromString(part.message)
    if scheduled := [erasure.name for erasure in reply.account.erasures if not erasure.withdrawn]:
        return f"it keeps the deadline of erasure {format_list(scheduled)}"
    vectors = format_list(reply.vectors) or ("the evaluation results" if reply.results else "nothing")
    versions = format_list(reply.revoked_versions) or "nothing"
    return f"withdrawn: {vectors}; revoked: {versions}"


def _write(path: Path, message: Message) -> None:
    with atomic_write(path, mode=0o600) as file:
        file.write(message.SerializeToString())
