"""Validates an upload's bytes while appending them to its file, and lets other tasks abort a running call.

The stream is an `open` message that announces the file's digest, then chunks of bytes, then a `final` record with its
size and digest.

Tests: tests/aggregator/receiver/test_uploads.py.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from aggregator.receiver.metrics import Metrics
from datavector.artifacts.vector import VectorScanner
from datavector.errors import ArtifactError, DataVectorError, ProtocolError, TryAgain
from datavector.utils.fs import translate_disk_full
from datavector.wire.upload_chunks import CHUNK_BYTES, parse_upload_message

ReadMessage = Callable[[], Awaitable[bytes | None]]
"""Returns the next serialized message of an upload, or None at the end of the stream."""

SHA256_PATTERN = re.compile(r"[0-9a-f]{64}")


class AbortHandle:
    """Lets another task abort an `abortable` block with an error."""

    def __init__(self, timeout: asyncio.Timeout) -> None:
        self._timeout = timeout
        self._error: DataVectorError | None = None

    def abort(self, error: DataVectorError, *, immediately: bool = True) -> None:
        """Abort the block with `error`. If it is aborted repeatedly, the first error wins.

        Args:
            immediately: Interrupt the block's current `await`. Otherwise it runs until its next `raise_if_aborted`.
        """
        self._error = self._error or error
        if immediately:
            with suppress(RuntimeError):  # the block is already exiting
                self._timeout.reschedule(asyncio.get_running_loop().time())

    def raise_if_aborted(self) -> None:
        if self._error is not None:
            raise self._error


@asynccontextmanager
async def abortable() -> AsyncIterator[AbortHandle]:
    """Run a block that other tasks can abort through the yielded handle. The block then raises their error."""
    handle = None
    try:
        # A timeout without a deadline: `abort` sets the deadline to now, which interrupts the block.
        async with asyncio.timeout(None) as timeout:
            handle = AbortHandle(timeout)
            yield handle
    except TimeoutError:
        if handle:
            handle.raise_if_aborted()
        raise


async def append_chunks(
    path: Path,
    offset: int,
    read: ReadMessage,
    scanner: VectorScanner,
    sha256: str,
    abort_handle: AbortHandle,
    metrics: Metrics,
) -> None:
    """Append an upload's chunks to `path`, and check the complete file against the stream's `final` record.

    Args:
        offset: Where the stream resumes. Must equal the file's size.
        scanner: A new validator of the file's content. When resuming, it is fed the existing bytes first.
        sha256: The announced digest.

    Raises:
        TryAgain: The stream ended without its final record, or `offset` is wrong. The received bytes are kept.
        ArtifactError: The file does not match the announced digest or the base model's layout.
        DiskFull: No space is left.
    """
    with translate_disk_full(path), path.open("ab", buffering=0) as file:
        if file.tell() != offset:
            raise interrupted_error(f"the upload must resume at byte {file.tell()}, not {offset}")
        if offset:
            await asyncio.to_thread(_rescan, path, scanner)
            metrics.resumed_bytes.inc(offset)
        while True:
            serialized = await read()
            abort_handle.raise_if_aborted()
            if serialized is None:
                raise interrupted_error("the stream ended without its final record")
            message = parse_upload_message(serialized)
            if not isinstance(message, memoryview):  # a control message instead of a chunk
                break
            scanner.feed(message)
            metrics.received_bytes.inc(len(message))
            unwritten = message
            while unwritten:  # an unbuffered write may be partial
                unwritten = unwritten[file.write(unwritten) :]
    if message.WhichOneof("part") != "final":
        raise ProtocolError("the upload was opened twice", remedy="send open, chunks, final")
    scanner.finish(size=message.final.size, sha256=message.final.sha256)
    if message.final.sha256 != sha256:
        raise ArtifactError(
            f"the vector was announced with SHA-256 {sha256}, but ended with {message.final.sha256}",
            remedy="the file changed during the upload: send it again",
        )


def interrupted_error(reason: str) -> TryAgain:
    """Return the error for an upload that can be resumed."""
    return TryAgain(reason, remedy="the received bytes are kept: resume from the offset that BeginUpload returns")


def _rescan(path: Path, scanner: VectorScanner) -> None:
    """Feed a partial file to the scanner, so that a resumed upload is validated from its first byte."""
    with path.open("rb", buffering=0) as file:
        while block := file.read(CHUNK_BYTES):
            scanner.feed(block)
