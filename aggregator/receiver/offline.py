"""Letters of hospitals without a connection. Each holds calls, which pass the same gate as those of the network."""

from __future__ import annotations

import asyncio
import hashlib
import shutil
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, BinaryIO

import grpc
from google.protobuf.message import Message
from pydantic import BaseModel

from aggregator.receiver.access_log import Contact
from aggregator.receiver.auth import WRITTEN_AT, Behaviour, Call, CallGate
from aggregator.settings import ReceiverSettings
from aggregator.store.files import Store
from datavector.errors import DataVectorError, DiskFull, OtherVersion, ProtocolError, ReleaseError, Replaced, TryAgain
from datavector.pki.certificate import read_report
from datavector.pki.sealed_bundle import (
    Letter,
    certificates_in,
    next_number,
    own_key,
    read_as_letter,
    read_letter,
    write_letter,
)
from datavector.release import SIGNATURE
from datavector.release.signature import read_signature
from datavector.utils.fs import disk_full_at, write_json
from datavector.wire.error_status import refusal_of, trailers
from datavector.wire.offline_bundles import files_named, subject_of
from datavector.wire.upload_chunks import CHUNK
from datavector.wire.v1 import exchange_pb2
from datavector.wire.v1.exchange_pb2 import (
    BeginVisitRequest,
    Chunk,
    DescribeReleaseReply,
    DescribeRequest,
    Part,
    Refusal,
)

MOST_BYTES = (1 << 32) - 1  # of a letter: a stick with FAT32 takes no larger file
TRIES, SETTLING_SECONDS = 10, 1.0  # for files that change while they are put into a letter
QUESTIONS = ("Describe", "BeginVisit", "DescribeRelease")
ONCE = ("Withdraw", "Upload", "CompleteVisit")  # calls that are carried out once, however often letters have them
FIRST: Mapping[str, Sequence[Message]] = {  # questions of a hospital that could not ask yet, be it a guest or not
    "Describe": [DescribeRequest()],
    "BeginVisit": [BeginVisitRequest(), BeginVisitRequest(guest=True)],
}
UNREAD = Refusal(
    kind=TryAgain.__name__,
    message="the aggregation site could not read the last letter, as it has lost the key for it",
    remedy="carry the next one, which has all of it",
)
SERVICE = exchange_pb2.DESCRIPTOR.services_by_name["Exchange"]

Gated = Callable[[Any, Any], Awaitable[Any]]


class _Known(BaseModel):
    """What is known of a hospital's letters.

    Attributes:
        taken, written: numbers of the last ones from and to the hospital.
        answered: the answers to calls of the last one, by method and call. If they come again, as the answer was lost,
            these stay.
    """

    format: str = "datavector-post/1"
    taken: int = 0
    written: int = 0
    answered: dict[str, str] = {}


class PostOffice:
    """Takes letters, has their calls carried out, and answers each with a letter.

    Args:
        behaviours: what a letter may call.
        gated: the same, behind the gate.
        discard: removes what has arrived of a hospital's vector, by its SHA-256: a letter has it from its first byte.
    """

    def __init__(
        self,
        behaviours: Mapping[str, Behaviour],
        gated: Mapping[str, Gated],
        gate: CallGate,
        discard: Callable[[str, str], None],
        settings: ReceiverSettings,
        store: Store,
    ) -> None:
        self._discard = discard
        self._behaviours, self._gated, self._gate, self._settings = behaviours, gated, gate, settings
        self._store, self._folder = store, store.root / "post"
        self._busy = defaultdict[str, asyncio.Lock](asyncio.Lock)  # with a letter of a hospital
        for left in self._folder.glob("*/"):
            shutil.rmtree(left)

    async def take(self, _: object, call: Call) -> None:
        """Takes a letter, and sends the answer back."""
        with TemporaryDirectory(prefix=".", dir=self._folder) as folder:  # which no copy of the store has
            arrived, answer = Path(folder) / "arrived", Path(folder) / "answer"
            await self._receive(arrived, call)
            letter = await asyncio.to_thread(self._open, arrived)
            if not (hospital := letter.bearer.hospital):
                raise ProtocolError(f"this letter is by {letter.bearer}", remedy="only hospitals write letters")
            call.note(letter=f"{hospital}-{letter.number}")
            async with self._busy[hospital]:
                with disk_full_at(answer), answer.open("wb") as file:
                    await self._answer(letter, hospital, file)
            with answer.open("rb") as file:
                while block := await asyncio.to_thread(file.read, CHUNK):
                    await call.write(Chunk(data=block))

    async def _receive(self, path: Path, call: Call) -> None:
        size = 0
        with disk_full_at(path), path.open("wb", buffering=0) as file:
            while (chunk := await call.read()) is not None:
                if (size := size + len(chunk.data)) > MOST_BYTES:
                    raise ProtocolError(f"a letter has at most {MOST_BYTES:,} bytes", remedy="carry a smaller one")
                if not self._store.has_room(size):  # half of what is free stays so
                    raise DiskFull(path)
                file.write(chunk.data)

    def _open(self, path: Path) -> Letter:
        read = read_as_letter if certificates_in(path) else read_letter
        return read(path, self._settings.tls.ca)

    async def _answer(self, letter: Letter, hospital: str, file: BinaryIO) -> None:
        """Has the calls of a letter carried out, and writes what was answered, with the files that this names.

        A letter that was sealed for a key that this site has lost is answered like a first one. The hospital writes
        again, with all that has no answer yet.
        """
        key, tls, known = own_key(self._folder / "key.pem"), self._settings.tls, self._know(letter, hospital)
        if letter.number:
            carry_out = self._carry_out
        else:
            self._gate.require_welcome(read_report(letter.certificate))
            carry_out = self._look_up
        parts = map(Part.FromString, letter.parts(key)) if letter.opens_with(key) else _first()
        written_at = letter.number if letter.opens_with(key) else 0  # the hospital has not asked what FIRST asks
        seen = set[str]()
        with write_letter(
            file,
            tls.certificate,
            tls.key,
            number=known.written,
            answers=known.taken,
            to=letter.reply_to,
            reply_to=key.public_key(),
        ) as seal:
            answer = _Answer(letter.certificate, written_at, seal, carry_out, self._is_settled)
            if letter.sealed_for and not letter.opens_with(key):
                seal(Part(refusal=UNREAD).SerializeToString())
            for (method, call), own in groupby(parts, attrgetter("method", "call")):
                if not method:
                    answer.there.update(next(own).held)
                    continue
                name, messages = f"{method}-{call}", (part.message for part in own)
                if told := known.answered.get(name):
                    seal(b64decode(told))
                elif method in QUESTIONS:
                    await answer.inform(method, call, next(messages))
                else:
                    if method == "Upload":
                        self._discard(hospital, call)
                    _, part = await answer.carry_out(method, call, messages)
                    if method in ONCE and not part.HasField("refusal"):
                        known.answered[name] = b64encode(part.SerializeToString()).decode()
                        self._note(hospital, known)
                seen.add(name)
                for _ in messages:  # that nobody has read
                    await asyncio.sleep(0)
            if letter.opens_with(key):
                known.answered = {name: told for name, told in known.answered.items() if name in seen}
                self._note(hospital, known)

    def _is_settled(self, release: DescribeReleaseReply) -> bool:
        """False while the pages of a release were written anew, and are not signed yet."""
        files = {file.name: file.sha256 for file in release.files}
        if files.pop(SIGNATURE, None) is None:  # nobody signs here
            return True
        with suppress(ReleaseError):
            return read_signature(self._store.release(release.version), self._settings.tls.ca) == files
        return False

    def _know(self, letter: Letter, hospital: str) -> _Known:
        """Notes the numbers of a letter and of its answer.

        Raises:
            Replaced: a newer letter was here before. What this one withdraws or sends may have changed since.
        """
        path = self._folder / f"{hospital}.json"
        known = _Known.model_validate_json(path.read_bytes()) if path.is_file() else _Known()
        if 0 < letter.number < known.taken:
            raise Replaced(
                f"{hospital} has written a newer letter",
                remedy=f"carry that one, which has all of this one; if it is lost, carry {hospital}.crt in its place",
            )
        known.taken = max(known.taken, letter.number)
        known.written = next_number(max(known.written, letter.answers))
        self._note(hospital, known)
        return known

    def _note(self, hospital: str, known: _Known) -> None:
        write_json(self._folder / f"{hospital}.json", known.model_dump(), mode=0o600)

    async def _carry_out(self, played: _Played) -> Message | None:
        """Has a call carried out behind the gate. Returns None if it is refused."""
        if run := self._gated.get(played.method):
            try:
                reply: Message | None = await run(None, played)
                return reply
            except grpc.aio.AbortError:
                return None
        played.refuse(OtherVersion(f"this site does not know {played.method}", remedy="ask it to upgrade"))
        return None

    async def _look_up(self, played: _Played) -> Message | None:
        """Answers a question that nobody but this site has asked. So the hospital does not count as seen."""
        hospital, contact = read_report(played.certificate).hospital or "", Contact("Post", played.certificate)
        call = Call(hospital, contact, played, self._settings.limits.idle_timeout_seconds)
        try:
            reply: Message | None = await self._behaviours[played.method](await call.read(), call)
            return reply
        except DataVectorError as error:
            played.refuse(error)
            return None


@dataclass
class _Answer:
    """What is written in answer to a letter.

    Attributes:
        written_at: as `Call.written_at`.
        seal: adds a part.
        run: has a call carried out.
        is_settled: False for a release that is just being written anew.
        there: SHA-256 of files that the hospital does not need.
    """

    certificate: bytes
    written_at: int
    seal: Callable[[bytes], None]
    run: Callable[[_Played], Awaitable[Message | None]]
    is_settled: Callable[[DescribeReleaseReply], bool]
    there: set[str] = field(default_factory=set)

    async def carry_out(self, method: str, call: str, messages: Iterator[bytes]) -> tuple[Message | None, Part]:
        """Has a call carried out, and writes what became of it."""
        played = _Played(self.certificate, self.written_at, method, messages)
        reply = await self.run(played)
        part = Part(method=method, call=call, refusal=played.refusal)
        if reply is not None:
            part.message = reply.SerializeToString()
        self.seal(part.SerializeToString())
        return reply, part

    async def inform(self, method: str, call: str, question: bytes) -> None:
        """Answers a question, with the files that the answer names. If these change meanwhile, it is answered anew."""
        for left in reversed(range(TRIES)):
            reply, _ = await self.carry_out(method, call, iter([question]))
            settled = not (left and isinstance(reply, DescribeReleaseReply)) or self.is_settled(reply)
            if reply is None or (settled and await self._enclose(reply)):
                break
            await asyncio.sleep(SETTLING_SECONDS)

    async def _enclose(self, reply: Message) -> bool:
        """Adds the files that an answer names. Returns False if one has changed, or is gone."""
        for request, info in files_named(reply):
            if info.sha256 not in self.there:
                digest = hashlib.sha256()

                def take(data: bytes, sha256: str = info.sha256, digest: Any = digest) -> None:
                    digest.update(data)
                    self.seal(Part(method="Fetch", call=sha256, message=data).SerializeToString())

                take(b"")  # with which a file begins
                messages = iter([request.SerializeToString()])
                await self.run(_Played(self.certificate, self.written_at, "Fetch", messages, take))
                if digest.hexdigest() != info.sha256:
                    return False
                self.there.add(info.sha256)
        return True


@dataclass
class _Played:
    """Stands for gRPC's context of a call that came in a letter, whose signature vouches for it as TLS does.

    Attributes:
        requests: the serialised messages of the call.
        take: is called with the data of each Chunk of the answer.
        refusal: the error with which the call has ended.
    """

    certificate: bytes
    written_at: int
    method: str
    requests: Iterator[bytes]
    take: Callable[[bytes], None] = lambda _: None
    refusal: Refusal | None = None

    def auth_context(self) -> dict[str, list[bytes]]:
        return {
            "ssl_tls_version": [b"TLSv1.3"],
            "x509_pem_cert": [self.certificate],
            WRITTEN_AT: [b"%d" % self.written_at],
        }

    async def read(self) -> Any:
        await asyncio.sleep(0)  # others have their turn
        message = next(self.requests, None)
        if message is None:
            return grpc.aio.EOF
        request = getattr(exchange_pb2, SERVICE.methods_by_name[self.method].input_type.name)
        return message if request is exchange_pb2.UploadRequest else request.FromString(message)

    async def write(self, message: Chunk) -> None:
        await asyncio.sleep(0)
        self.take(message.data)

    def refuse(self, error: DataVectorError) -> None:
        self.refusal = refusal_of(trailers(error))

    async def abort(self, _: grpc.StatusCode, __: str, told: Iterable[tuple[str, str | bytes]]) -> None:
        self.refusal = refusal_of(told)
        raise grpc.aio.AbortError


def _first() -> Iterator[Part]:
    for method, requests in FIRST.items():
        for request in requests:
            yield Part(method=method, call=subject_of(request), message=request.SerializeToString())
