"""Sends a vector until the aggregator has committed it, whatever happens to the link."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from agent.transport.client import Client
from agent.transport.disclosure_ledger import Sending
from datavector.errors import TryAgain
from datavector.utils.console import Progress
from datavector.wire.upload_chunks import CHUNK, frame_chunk
from datavector.wire.v1.exchange_pb2 import (
    BeginUploadReply,
    UploadFinal,
    UploadOpen,
    UploadReply,
    UploadRequest,
    VectorInfo,
)


@dataclass(frozen=True)
class Delivery:
    """A vector that the aggregator has, or that a letter takes there.

    Attributes:
        vector: its name there; "" if it is in a letter.
        sent: the bytes sent for it; 0 if it was there already.
    """

    vector: str
    sent: int

    def __str__(self) -> str:
        if not self.vector:
            return "written into the letter"
        return f"{'delivered' if self.sent else 'there already'}: {self.vector}"


def upload(client: Client, path: Path, info: VectorInfo, *, on_progress: Progress | None = None) -> Delivery:
    """Uploads the vector file `path` as `info` describes it.

    Every try asks for the durable offset first, so after a cut only what was in flight is sent again.

    The ledger gets lines for the announcement, and lines for the vector with the bytes that really left. There are no
    lines for the vector if the aggregator has it already.

    Args:
        on_progress: called with the number of bytes done, and of all.
    Raises:
        ArtifactError: the aggregator found the vector altered, of another model, or not finite.
        AlreadyWithdrawn: the hospital withdrew. Nothing more is sent.
        Replaced, QuotaExceeded, DiskFull: the aggregator does not take the vector.
        Unreachable: the client's patience is at its end.
        Interrupted: the client was interrupted. The next call goes on from the durable offset.
    """
    with client.announcing(info) as announcing:
        begun = client.patiently(lambda: client.begin_upload(info), announcing)
    if begun.committed:
        return Delivery(begun.vector, 0)
    sent = 0

    def on_chunk(size: int, offset: int) -> None:
        nonlocal sent
        sent += size
        sending.measured(bytes=sent, sha256=info.sha256)
        if on_progress:
            on_progress(offset, info.size)

    def attempt() -> BeginUploadReply | UploadReply:
        begun = client.begin_upload(info)  # anew for each try, since the durable offset moves
        if begun.committed:
            return begun
        try:
            return client.send_upload(_messages(path, info, begun.offset, sending, on_chunk))
        except TryAgain:
            sending.require_consent()  # a withdrawal ends the stream early, which is not tried again
            raise

    with client.sending_vector(info) as sending:
        sending.measured(bytes=0, sha256=info.sha256)
        return Delivery(client.patiently(attempt, sending).vector, sent)


def _messages(
    path: Path,
    info: VectorInfo,
    offset: int,
    sending: Sending,
    on_chunk: Callable[[int, int], None],
) -> Iterator[bytes]:
    """The serialised messages of an upload from `offset` on: open, chunk*, final.

    After a withdrawal they end without `final`, so that the upload does not count. No error is raised for that: gRPC
    asks for the messages in a thread of its own, and would print the error.

    Args:
        on_chunk: called with each chunk's size, and with the offset of its end.
    """
    yield UploadRequest(open=UploadOpen(vector=info, offset=offset)).SerializeToString()
    with path.open("rb", buffering=0) as file:
        file.seek(offset)
        while sending.consented and (chunk := file.read(CHUNK)):
            offset += len(chunk)
            on_chunk(len(chunk), offset)
            yield frame_chunk(chunk)
    if sending.consented:
        yield UploadRequest(final=UploadFinal(size=info.size, sha256=info.sha256)).SerializeToString()
