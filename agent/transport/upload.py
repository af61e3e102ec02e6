"""Resumable upload of a data vector, retried until the aggregator has committed it.

The durable offset is the number of bytes that the aggregator has safely stored.

`deliver` in `agent.training.finetune` calls `upload`. Next, `aggregator.receiver.uploads` checks and stores the vector.
"""

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from agent.transport.client import Client
from agent.transport.disclosure_ledger import Disclosure
from datavector.errors import TryAgain
from datavector.utils.console import ProgressCallback
from datavector.wire.upload_chunks import CHUNK_BYTES, serialize_chunk
from datavector.wire.v1.exchange_pb2 import (
    BeginUploadReply,
    UploadFinal,
    UploadOpen,
    UploadReply,
    UploadRequest,
    VectorInfo,
)

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Delivery:
    """The result of an upload.

    Attributes:
        vector: the vector's name at the aggregator; "" if it was written to a file for transport (an offline bundle).
        sent: the number of bytes sent; 0 if the aggregator had the vector already.
    """

    vector: str
    sent: int

    def __str__(self) -> str:
        if not self.vector:
            return "written into the bundle"
        return f"{'delivered' if self.sent else 'already uploaded'}: {self.vector}"


def upload(client: Client, path: Path, info: VectorInfo, *, on_progress: ProgressCallback | None = None) -> Delivery:
    """Upload the vector file `path`, which `info` announces.

    Every attempt first asks for the durable offset, so after a disconnect only the bytes in flight are sent again.
    The ledger records the announcement and, unless the aggregator has the vector already, the bytes actually sent.

    Args:
        on_progress: called with the bytes done and the total.
    Raises:
        ArtifactError: the aggregator found the vector altered, of another model, or not finite.
        AlreadyWithdrawn: the hospital withdrew its consent. Nothing more is sent.
        Replaced, QuotaExceeded, DiskFull: the aggregator does not accept the vector.
        Unreachable: the client has stopped retrying.
        Interrupted: the client was interrupted. The next call resumes at the durable offset.
    """
    with client.announcing(info) as announcing:
        status = client.with_retries(lambda: client.begin_upload(info), announcing)
    if status.committed:
        return Delivery(status.vector, 0)
    sent = 0

    def on_chunk(size: int, offset: int) -> None:
        nonlocal sent
        sent += size
        sending.update(bytes=sent, sha256=info.sha256)
        if on_progress:
            on_progress(offset, info.size)

    def attempt() -> BeginUploadReply | UploadReply:
        status = client.begin_upload(info)  # on every attempt, since the durable offset advances
        if status.committed:
            return status
        logger.debug("uploading from byte %d of %d", status.offset, info.size)
        try:
            return client.send_upload(_upload_messages(path, info, status.offset, sending, on_chunk))
        except TryAgain:
            sending.require_consent()  # a withdrawal ends the stream early, which is not tried again
            raise

    with client.sending_vector(info) as sending:
        sending.update(bytes=0, sha256=info.sha256)
        return Delivery(client.with_retries(attempt, sending).vector, sent)


def _upload_messages(
    path: Path,
    info: VectorInfo,
    offset: int,
    sending: Disclosure,
    on_chunk: Callable[[int, int], None],
) -> Iterator[bytes]:
    """Yield the serialised messages of an upload that starts at `offset`: open, chunk*, final.

    After a withdrawal the stream ends without `final`, so the upload is not committed. No error is raised for that:
    gRPC pulls the messages in its own thread, and would print the traceback.

    Args:
        on_chunk: called with each chunk's size, and with the offset of its end.
    """
    yield UploadRequest(open=UploadOpen(vector=info, offset=offset)).SerializeToString()
    with path.open("rb", buffering=0) as file:
        file.seek(offset)
        while sending.has_consent and (chunk := file.read(CHUNK_BYTES)):
            offset += len(chunk)
            on_chunk(len(chunk), offset)
            yield serialize_chunk(chunk)
    if sending.has_consent:
        yield UploadRequest(final=UploadFinal(size=info.size, sha256=info.sha256)).SerializeToString()
