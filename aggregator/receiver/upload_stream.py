"""Checks the bytes of an upload, and appends them to its file, until a final record that fits."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from aggregator.receiver.metrics import Metrics
from datavector.artifacts.vector import VectorScanner
from datavector.errors import ArtifactError, DataVectorError, ProtocolError, TryAgain
from datavector.utils.fs import disk_full_at
from datavector.wire.upload_chunks import CHUNK, read_request

ReadPart = Callable[[], Awaitable[bytes | None]]

SHA256 = re.compile(r"[0-9a-f]{64}")


class Ending:
    """A handle by which others end a running call."""

    def __init__(self, timer: asyncio.Timeout) -> None:
        self._timer = timer
        self._reason: DataVectorError | None = None

    def end(self, reason: DataVectorError, *, at_once: bool = True) -> None:
        """Ends the call with `reason`: at once, wherever it waits, or else at its next `check`. A first reason wins."""
        self._reason = self._reason or reason
        if at_once:
            with suppress(RuntimeError):  # it is ending already
                self._timer.reschedule(asyncio.get_running_loop().time())

    def check(self) -> None:
        """Raises the reason, if the call was ended."""
        if self._reason is not None:
            raise self._reason


@asynccontextmanager
async def endable() -> AsyncIterator[Ending]:
    """Runs a block that others can end. Their reason is then raised here."""
    ending = None
    try:
        async with asyncio.timeout(None) as timer:
            ending = Ending(timer)
            yield ending
    except TimeoutError:
        if ending:
            ending.check()
        raise


async def append(
    path: Path, offset: int, read: ReadPart, scanner: VectorScanner, sha256: str, ending: Ending, metrics: Metrics
) -> None:
    """Takes the messages (chunk*, final) that go on from `offset`, which must be the end of the file.

    Args:
        scanner: a new one. The bytes that are in the file already pass through it first.
        sha256: the digest that was announced.

    Raises:
        TryAgain: the stream ended without its final record, or `offset` is wrong. What arrived is kept.
        ArtifactError: the file is not what was announced, or not of its layout.
        DiskFull: no space is left.
    """
    with disk_full_at(path), path.open("ab", buffering=0) as file:
        if file.tell() != offset:
            raise interrupted(f"the upload goes on from byte {file.tell()}, not {offset}")
        if offset:
            await asyncio.to_thread(_rescan, path, scanner)
            metrics.resumed_bytes.inc(offset)
        while True:
            message = await read()
            ending.check()
            if message is None:
                raise interrupted("the stream ended without its final record")
            part = read_request(message)
            if not isinstance(part, memoryview):
                break
            scanner.feed(part)
            metrics.received_bytes.inc(len(part))
            while part:
                part = part[file.write(part) :]
    if part.WhichOneof("part") != "final":
        raise ProtocolError("an upload was opened twice", remedy="send open, chunks, final")
    scanner.finish(size=part.final.size, sha256=part.final.sha256)
    if part.final.sha256 != sha256:
        raise ArtifactError(
            f"the vector was announced with SHA-256 {sha256}, but ended with {part.final.sha256}",
            remedy="the file changed while it was sent: send it again",
        )


def interrupted(reason: str) -> TryAgain:
    return TryAgain(reason, remedy="what arrived is kept: go on from the durable offset")


def _rescan(path: Path, scanner: VectorScanner) -> None:
    """Passes the bytes that are in the file through the scanner: a resumed upload is checked from its first byte."""
    with path.open("rb", buffering=0) as file:
        while block := file.read(CHUNK):
            scanner.feed(block)
