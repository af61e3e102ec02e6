"""Offline bundles (`*.letter` files) of air-gapped hospitals, which a relay delivers through the RPC `Post`.

A bundle is a signed, encrypted file of recorded gRPC calls. It travels on removable media to the *relay*, a machine
that can reach the aggregator. The calls are replayed through the same `CallGate` (authentication and limits) as live
calls, and their replies go into a reply bundle, together with the files that the replies refer to.

A hospital's first bundle is just its certificate, and has the number 0. Later bundles are numbered by the Unix time at
which they were written. A *query* is a call that only asks for information: see QUERY_METHODS.

Tests: tests/agent/transport/test_offline_client.py, tests/integration/test_offline_bundles.py.
"""

import asyncio
import hashlib
import logging
import shutil
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, BinaryIO

import grpc
from google.protobuf.message import Message
from pydantic import BaseModel

from aggregator.receiver.access_log import AccessLogEntry
from aggregator.receiver.auth import WRITTEN_AT_KEY, Call, CallGate, GatedHandler, Handler
from aggregator.settings import ReceiverSettings
from aggregator.store.files import Store
from datavector.errors import DataVectorError, DiskFull, OtherVersion, ProtocolError, Replaced, TryAgain
from datavector.pki.certificate import parse_certificate
from datavector.pki.sealed_bundle import (
    Bundle,
    bundle_from_certificate,
    load_or_create_key,
    next_sequence_number,
    read_bundle,
    try_load_certificates,
    write_bundle,
)
from datavector.utils.fs import translate_disk_full, write_json
from datavector.utils.paths import glob, is_dir, is_file
from datavector.wire.error_status import error_trailers, refusal_from_trailers
from datavector.wire.names import POLL, SUBMIT_EVALUATION, PollRequest
from datavector.wire.offline_bundles import referenced_files, request_digest
from datavector.wire.upload_chunks import CHUNK_BYTES
from datavector.wire.v1 import exchange_pb2
from datavector.wire.v1.exchange_pb2 import Chunk, DescribeRequest, FetchRequest, Part, Refusal

logger = logging.getLogger(__name__)

SERVICE = exchange_pb2.DESCRIPTOR.services_by_name["Exchange"]

MAX_BUNDLE_BYTES = (1 << 32) - 1  # the largest file on removable media with FAT32
# A query is retried if the files that its reply refers to change while they are being added to the bundle.
MAX_QUERY_ATTEMPTS = 10
QUERY_RETRY_SECONDS = 1.0

QUERY_METHODS = ("Describe", POLL, "DescribeRelease")
# A successful call of these methods is not executed again when later bundles repeat it.
EXECUTE_ONCE_METHODS = ("Withdraw", "Upload", SUBMIT_EVALUATION)
# Answered for a bundle without readable calls.
DEFAULT_QUERIES: Mapping[str, Message] = {"Describe": DescribeRequest(), POLL: PollRequest()}
LOST_KEY_REJECTION = Refusal(
    kind=TryAgain.__name__,
    message="the aggregator could not decrypt the last bundle, because it has lost the key",
    remedy="deliver the next bundle, which repeats its content",
)


class _ExchangeState(BaseModel):
    """The state of the bundle exchange with one hospital. The field names are keys of `post/<hospital>.json`.

    Attributes:
        taken: The number of the last bundle received from the hospital.
        written: The number of the last reply bundle.
        answered: Cached replies to the last bundle's EXECUTE_ONCE_METHODS, as base64, by "<method>-<call ID>". If the
            reply bundle is lost and the hospital repeats a call, it gets the same reply.
    """

    format: str = "datavector-post/1"
    taken: int = 0
    written: int = 0
    answered: dict[str, str] = {}


class BundleProcessor:
    """Receives offline bundles, replays their calls, and returns a reply bundle for each.

    Args:
        handlers: The methods that a bundle may call, by name.
        gated_handlers: The same methods, wrapped by `gate`.
        discard_upload: Removes a partial upload, given hospital and SHA-256. A bundle always holds the complete vector.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        gated_handlers: Mapping[str, GatedHandler],
        gate: CallGate,
        discard_upload: Callable[[str, str], None],
        settings: ReceiverSettings,
        store: Store,
    ) -> None:
        self._handlers = handlers
        self._gated_handlers = gated_handlers
        self._gate = gate
        self._discard_upload = discard_upload
        self._settings = settings
        self._store = store
        self._folder = store.root / "post"
        self._hospital_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        for leftover in filter(is_dir, glob(self._folder, "*")):  # temporary folders of a killed receiver
            shutil.rmtree(leftover)

    async def handle(self, _: object, call: Call) -> None:
        """Handle `Post`: receive a bundle, and stream the reply bundle back."""
        with TemporaryDirectory(prefix=".", dir=self._folder) as folder:  # backups skip hidden folders
            bundle_path = Path(folder) / "arrived"
            reply_path = Path(folder) / "answer"
            await self._receive(bundle_path, call)
            bundle = await asyncio.to_thread(self._read_bundle, bundle_path)
            hospital = bundle.sender.hospital
            if not hospital:
                raise ProtocolError(
                    f"this bundle was written by {bundle.sender}", remedy="only hospitals' bundles can be delivered"
                )
            call.add_log_fields(letter=f"{hospital}-{bundle.sequence}")
            async with self._hospital_locks[hospital]:
                with translate_disk_full(reply_path), reply_path.open("wb") as file:
                    await self._write_reply(bundle, hospital, file)
            with reply_path.open("rb") as file:
                while block := await asyncio.to_thread(file.read, CHUNK_BYTES):
                    await call.write(Chunk(data=block))

    async def _receive(self, path: Path, call: Call) -> None:
        size = 0
        with translate_disk_full(path), path.open("wb", buffering=0) as file:
            while (chunk := await call.read()) is not None:
                size += len(chunk.data)
                if size > MAX_BUNDLE_BYTES:
                    raise ProtocolError(
                        f"a bundle has at most {MAX_BUNDLE_BYTES:,} bytes", remedy="deliver a smaller one"
                    )
                # As much as has been written must still be free, so a bundle takes at most half of the space.
                if not self._store.has_room(size):
                    raise DiskFull(path)
                file.write(chunk.data)

    def _read_bundle(self, path: Path) -> Bundle:
        """Read and verify a bundle. A plain certificate file counts as a first bundle."""
        if try_load_certificates(path):
            return bundle_from_certificate(path, self._settings.tls.ca)
        return read_bundle(path, self._settings.tls.ca)

    async def _write_reply(self, bundle: Bundle, hospital: str, file: BinaryIO) -> None:
        """Replay a bundle's calls, and write the reply bundle to `file`.

        A bundle that was encrypted for a key that the aggregator has lost is treated like a first bundle. The hospital
        then repeats all unanswered calls in its next one.
        """
        key = load_or_create_key(self._folder / "key.pem")
        state = self._advance_state(bundle, hospital)
        if bundle.sequence:
            dispatch = self._dispatch_gated
        else:
            self._gate.require_authorized(parse_certificate(bundle.certificate))
            dispatch = self._dispatch_ungated
        is_readable = bundle.is_encrypted_for(key)
        parts = map(Part.FromString, bundle.decrypt_parts(key)) if is_readable else _default_query_parts()
        written_at = bundle.sequence if is_readable else 0
        with write_bundle(
            file,
            self._settings.tls.certificate,
            self._settings.tls.key,
            sequence=state.written,
            acknowledged=state.taken,
            recipient_key=bundle.reply_to,
            reply_to=key.public_key(),
        ) as append_part:
            writer = _ReplyWriter(bundle.certificate, written_at, append_part, dispatch)
            if bundle.recipient_key_digest and not is_readable:
                append_part(Part(refusal=LOST_KEY_REJECTION).SerializeToString())
            call_keys = await self._replay_calls(parts, writer, hospital, state)
            if is_readable:
                state.answered = {name: reply for name, reply in state.answered.items() if name in call_keys}
                self._save_state(hospital, state)

    async def _replay_calls(
        self, parts: Iterable[Part], writer: _ReplyWriter, hospital: str, state: _ExchangeState
    ) -> set[str]:
        """Replay the calls in a bundle's parts, and return their keys in the reply cache `state.answered`."""
        call_keys: set[str] = set()
        for (method, call_id), call_parts in groupby(parts, attrgetter("method", "call")):
            if not method:  # this part is not a call: `held` lists the digests of files that the hospital has
                writer.skipped_digests.update(next(call_parts).held)
                continue
            call_key = f"{method}-{call_id}"
            messages = (part.message for part in call_parts)
            if cached_reply := state.answered.get(call_key):
                logger.debug("%s repeats the call %s in a bundle, and gets the cached reply", hospital, call_key)
                writer.append_part(b64decode(cached_reply))
            elif method in QUERY_METHODS:
                await writer.answer_query(method, call_id, next(messages))
            else:
                if method == "Upload":
                    self._discard_upload(hospital, call_id)  # an upload's call ID is the vector's SHA-256
                _, reply_part = await writer.replay(method, call_id, messages)
                if method in EXECUTE_ONCE_METHODS and not reply_part.HasField("refusal"):
                    state.answered[call_key] = b64encode(reply_part.SerializeToString()).decode()
                    self._save_state(hospital, state)
            call_keys.add(call_key)
            for _ in messages:  # skip unread messages without blocking the event loop
                await asyncio.sleep(0)
        return call_keys

    def _advance_state(self, bundle: Bundle, hospital: str) -> _ExchangeState:
        """Record the number of a bundle, allocate the number of its reply, and return the new state.

        Raises:
            Replaced: A newer bundle has arrived before. This one's withdrawals and uploads may be out of date.
        """
        path = self._state_path(hospital)
        state = _ExchangeState.model_validate_json(path.read_bytes()) if is_file(path) else _ExchangeState()
        if 0 < bundle.sequence < state.taken:
            raise Replaced(
                f"{hospital} has written a newer bundle",
                remedy=f"deliver that one, which includes this one; if it is lost, deliver {hospital}.crt instead",
            )
        state.taken = max(state.taken, bundle.sequence)
        state.written = next_sequence_number(max(state.written, bundle.acknowledged))
        self._save_state(hospital, state)
        return state

    def _save_state(self, hospital: str, state: _ExchangeState) -> None:
        write_json(self._state_path(hospital), state.model_dump(), mode=0o600)

    def _state_path(self, hospital: str) -> Path:
        return self._folder / f"{hospital}.json"

    async def _dispatch_gated(self, context: _ReplayContext) -> Message | None:
        """Run a call through the gate. Return its reply, or None if it is rejected."""
        handler = self._gated_handlers.get(context.method)
        if handler is None:
            context.reject(
                OtherVersion(
                    f"the aggregator does not support {context.method}", remedy="ask its administrator to upgrade"
                )
            )
            return None
        try:
            reply: Message | None = await handler(None, context)
        except grpc.aio.AbortError:
            return None
        return reply

    async def _dispatch_ungated(self, context: _ReplayContext) -> Message | None:
        """Run a default query for a first bundle. The hospital made no call, so its last-seen time stays as it is."""
        hospital = parse_certificate(context.certificate).hospital or ""
        log_entry = AccessLogEntry("Post", context.certificate)
        call = Call(hospital, log_entry, context, self._settings.limits.idle_timeout_seconds)
        try:
            reply: Message | None = await self._handlers[context.method](await call.read(), call)
        except DataVectorError as error:
            context.reject(error)
            return None
        return reply


@dataclass
class _ReplyWriter:
    """Replays calls and writes their results into a reply bundle.

    Attributes:
        certificate: The hospital's certificate, as PEM.
        written_at: The Unix time at which the hospital wrote the calls, or 0 for default queries.
        append_part: Encrypts a serialized `Part` and appends it to the reply bundle.
        dispatch: Runs one call, and returns its reply, or None if it is rejected.
        skipped_digests: The SHA-256 of files that the hospital has, or that are in the reply bundle already.
    """

    certificate: bytes
    written_at: int
    append_part: Callable[[bytes], None]
    dispatch: Callable[[_ReplayContext], Awaitable[Message | None]]
    skipped_digests: set[str] = field(default_factory=set)

    async def replay(self, method: str, call_id: str, messages: Iterator[bytes]) -> tuple[Message | None, Part]:
        """Run a call and append its result. Return the reply (None if rejected) and the appended part."""
        context = _ReplayContext(self.certificate, self.written_at, method, messages)
        reply = await self.dispatch(context)
        part = Part(method=method, call=call_id, refusal=context.rejection)
        if reply is not None:
            part.message = reply.SerializeToString()
        self.append_part(part.SerializeToString())
        return reply, part

    async def answer_query(self, method: str, call_id: str, request: bytes) -> None:
        """Append a query's reply and the files that it refers to. Retry if their model is revoked in between."""
        for _attempt in range(MAX_QUERY_ATTEMPTS):
            reply, _ = await self.replay(method, call_id, iter([request]))
            if reply is None or await self._attach_files(reply):
                return
            await asyncio.sleep(QUERY_RETRY_SECONDS)

    async def _attach_files(self, reply: Message) -> bool:
        """Append the files that a reply refers to. Return False if one has changed or is gone."""
        for request, info in referenced_files(reply):
            if info.sha256 in self.skipped_digests:
                continue
            if not await self._attach_file(request, info.sha256):
                return False
            self.skipped_digests.add(info.sha256)
        return True

    async def _attach_file(self, request: FetchRequest, sha256: str) -> bool:
        """Replay a download into the bundle. Return True if its content has the expected digest."""
        digest = hashlib.sha256()

        def append_chunk(data: bytes) -> None:
            digest.update(data)
            self.append_part(Part(method="Fetch", call=sha256, message=data).SerializeToString())

        append_chunk(b"")  # an empty chunk marks the start of a file
        messages = iter([request.SerializeToString()])
        await self.dispatch(_ReplayContext(self.certificate, self.written_at, "Fetch", messages, append_chunk))
        return digest.hexdigest() == sha256


@dataclass
class _ReplayContext:
    """Stands in for gRPC's `ServicerContext` in a replayed call. The bundle's signature takes the place of TLS.

    Attributes:
        requests: The call's serialized request messages.
        on_chunk: Called with the data of each `Chunk` that the handler streams back.
        rejection: The error with which the call ended, if any.
    """

    certificate: bytes
    written_at: int
    method: str
    requests: Iterator[bytes]
    on_chunk: Callable[[bytes], None] = lambda _: None
    rejection: Refusal | None = None

    def auth_context(self) -> dict[str, list[bytes]]:
        return {
            "ssl_tls_version": [b"TLSv1.3"],
            "x509_pem_cert": [self.certificate],
            WRITTEN_AT_KEY: [b"%d" % self.written_at],
        }

    async def read(self) -> Any:
        await asyncio.sleep(0)  # yield to other calls
        message = next(self.requests, None)
        if message is None:
            return grpc.aio.EOF
        request_type = getattr(exchange_pb2, SERVICE.methods_by_name[self.method].input_type.name)
        return message if request_type is exchange_pb2.UploadRequest else request_type.FromString(message)

    async def write(self, message: Chunk) -> None:
        await asyncio.sleep(0)
        self.on_chunk(message.data)

    def reject(self, error: DataVectorError) -> None:
        self.rejection = refusal_from_trailers(error_trailers(error))

    async def abort(self, _: grpc.StatusCode, __: str, metadata: Iterable[tuple[str, str | bytes]]) -> None:
        self.rejection = refusal_from_trailers(metadata)
        raise grpc.aio.AbortError


def _default_query_parts() -> Iterator[Part]:
    for method, request in DEFAULT_QUERIES.items():
        yield Part(method=method, call=request_digest(request), message=request.SerializeToString())
