"""Vectors on their way in: durable offset, takeover, checks while bytes pass by, commit.

The order on commit is: fsync the file, rename it to its blob, fsync the folder, record the vector, answer. After a
crash between any two of these steps, the next try does the rest.

Until a vector is recorded, it has a folder of its own, which holds its future record. So a withdrawal finds this vector
and takes it back, too.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from pathlib import Path

import numpy as np

from aggregator.control.revocation import taken_back
from aggregator.receiver.metrics import Metrics
from aggregator.receiver.resource_view import Records
from aggregator.receiver.upload_stream import SHA256, Ending, ReadPart, append, endable, interrupted
from aggregator.resources.common import Artifact, Metadata, utc_now
from aggregator.resources.vector import MOST_IMAGES, DataVector, VectorSpec, VectorStatus, last_sequence, vector_name
from aggregator.resources.version import ModelVersion
from aggregator.settings import Limits
from aggregator.store.files import PART, RECORD, Store
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import Layout
from datavector.artifacts.vector import VectorScanner
from datavector.errors import (
    AlreadyWithdrawn,
    ArtifactError,
    DataVectorError,
    DiskFull,
    ProtocolError,
    QuotaExceeded,
    Replaced,
    TryAgain,
    WrongLayout,
)
from datavector.labels import count_images
from datavector.utils.clock import is_of_late
from datavector.utils.fs import disk_full_at, fsync, sha256_file, write_json
from datavector.wire.v1.exchange_pb2 import BeginUploadReply, VectorInfo, WithdrawRequest

HIGHEST_SEQUENCE = 2**31
MOST_A_DAY = 100  # vectors of a hospital: each leaves an object for some weeks


def announced(hospital: str, base: BaseModel, info: VectorInfo, start: ModelVersion | None = None) -> DataVector:
    """The vector that a hospital announces, after a check against the base model.

    Args:
        start: the version whose network the vector was trained from; None for the base model.
    """
    sound = 1 <= info.sequence <= HIGHEST_SEQUENCE and 1 <= info.sample_count <= MOST_IMAGES
    # Old agents do not tell the images of each class.
    sound = sound and len(info.class_counts) in (0, len(base.classes))
    told = np.array(info.class_counts, dtype=np.float64)
    sound = sound and count_images(told, base.classes.softmax_size) <= info.sample_count
    # A vector that only keeps another hospital company is of no further generation.
    own = start.spec.generation if start else 0
    sound = sound and info.generation in ((own or 1, own + 1) if start else (0,))
    if not SHA256.fullmatch(info.sha256) or not sound:
        raise ProtocolError(
            f"a vector was announced with SHA-256 {info.sha256[:80]!r}, sequence {info.sequence} and "
            f"{info.sample_count} images, {sum(info.class_counts)} of {len(info.class_counts)} classes, for "
            f"generation {info.generation}",
            remedy="announce a digest of 64 hexadecimal digits, numbers from 1 on, the images of each class, and "
            "the generation that the site named",
        )
    if info.size != base.vector_layout.size:
        raise WrongLayout(
            f"the vector has {info.size} bytes, vectors of {base.name} have {base.vector_layout.size}",
            remedy="send a vector of the base model that the aggregator merges",
        )
    return DataVector(
        metadata=Metadata(name=vector_name(hospital, base.digest, info.sha256)),
        spec=VectorSpec(
            hospital=hospital,
            base_model_ref=base.digest,
            sequence=info.sequence,
            artifact=Artifact(digest=f"sha256:{info.sha256}", size=info.size),
            sample_count=info.sample_count,
            class_counts=tuple(info.class_counts),
            start=start.name if start else None,
            generation=info.generation,
        ),
    )


@dataclass(eq=False)
class Stream:
    """One open Upload call."""

    vector: DataVector
    ending: Ending
    commit: asyncio.Task[DataVector] | None = None

    def end(self, reason: DataVectorError) -> None:
        """Ends the call with `reason`: at once if it waits for the hospital, else at its next step."""
        self.ending.end(reason, at_once=self.commit is None)


class Uploads:
    """All uploads of a receiver. At most one stream writes a vector at a time: the newest.

    Args:
        wake: called after every recorded vector, whether or not its hospital still listens.
    """

    def __init__(
        self, store: Store, records: Records, metrics: Metrics, wake: Callable[[], None], limits: Limits
    ) -> None:
        self._store = store
        self._records = records
        self._metrics = metrics
        self._wake = wake
        self._limits = limits
        self._streams: dict[tuple[str, str], Stream] = {}  # by hospital and SHA-256

    async def begin(self, vector: DataVector) -> BeginUploadReply:
        """The durable offset, from which an upload goes on.

        An older stream of the same vector is ended, so that the offset stays true. The upload is refused at once if the
        disk has no room for the rest of it.
        """
        if stored := await self._stored(vector):
            return BeginUploadReply(offset=stored.spec.artifact.size, committed=True, vector=stored.name)
        self._take_over(vector)
        path = self._store.upload(*vector.file) / PART
        offset = path.stat().st_size if path.is_file() else 0
        needed = vector.spec.artifact.size - offset
        if not self._store.has_room(needed):
            raise DiskFull(path, needed=needed)
        self._note(vector)
        return BeginUploadReply(offset=offset)

    async def receive(self, vector: DataVector, layout: Layout, offset: int, read: ReadPart) -> DataVector:
        """Takes messages (chunk*, final) that go on from `offset`, and commits.

        What arrived is kept if the stream stalls, ends without its final record, or is taken over by another one. After
        an ArtifactError or DiskFull, nothing of the vector is kept. If a stream that went on from an offset ends in
        something else than was announced, the error is TryAgain.
        """
        if stored := await self._stored(vector):
            self._metrics.uploads.labels("repeated").inc()
            return stored
        self._take_over(vector)
        folder = self._store.upload(*vector.file)
        try:
            self._note(vector)
            async with endable() as ending:
                stream = self._streams[vector.file] = Stream(vector, ending)
                try:
                    scanner = VectorScanner(layout)
                    await append(folder / PART, offset, read, scanner, folder.name, ending, self._metrics)
                    # The commit goes on even if the call ends here: a hospital that lost the answer asks again.
                    stream.commit = asyncio.create_task(self._commit(stream, folder / PART))
                    recorded = await asyncio.shield(stream.commit)
                finally:
                    if stream.commit is None:
                        self._close(stream)
        except (ArtifactError, DiskFull) as error:
            self._metrics.uploads.labels("refused").inc()
            self._discard(vector.spec.hospital, folder)
            if offset and isinstance(error, ArtifactError):  # a power cut may have left zeros in what had arrived
                raise TryAgain(error.message, remedy="it is sent again from its first byte") from error
            raise
        except BaseException:
            self._metrics.uploads.labels("interrupted").inc()
            raise
        self._metrics.uploads.labels("committed").inc()
        return recorded

    def withdraw(self, hospital: str, request: WithdrawRequest) -> tuple[list[str], list[str]]:
        """Takes back a hospital's vectors: those that are recorded and those on their way.

        Of a vector on its way, only the record stays, in the folder of its upload. Newer uploads replace it in the end.

        Returns:
            Names of the withdrawn vectors, and of the versions that contain one.
        """
        sent = {each.sha256 for each in request.sent}

        def is_meant(sha256: str, base: str) -> bool:
            return request.base_digest in ("", base) and (not request.only_sent or sha256 in sent)

        vectors, versions = self._records.withdraw(hospital, request)
        arriving = {
            folder: vector
            for folder in self._store.uploads(hospital)
            if (vector := _record_to_be(folder)) and is_meant(folder.name, vector.spec.base_model_ref)
        }
        names = sorted({*vectors, *(vector.name for vector in arriving.values())})
        if request.preview:
            return names, versions
        reason = AlreadyWithdrawn("this hospital withdrew while the vector was on its way", remedy="do not send it")
        for (other, sha256), stream in self._streams.items():
            if other == hospital and is_meant(sha256, stream.vector.spec.base_model_ref):
                stream.end(reason)
        for folder, vector in arriving.items():
            self._discard(hospital, folder)
            write_json(folder / RECORD, taken_back(vector, utc_now()).dump(), mode=0o600)
        for stream in self._streams.values():
            if stream.vector.spec.start in versions:
                stream.end(Replaced(f"{stream.vector.spec.start} was revoked", remedy="nothing is to be done"))
        for other, folder in self._store.all_uploads():
            if (vector := _record_to_be(folder)) and vector.spec.start in versions:
                self._discard(other, folder)
        return names, versions

    def discard(self, hospital: str, sha256: str) -> None:
        """Removes what has arrived of a vector that is not accepted any more."""
        if SHA256.fullmatch(sha256):
            self._discard(hospital, self._store.upload(hospital, sha256))

    async def finish_commits(self) -> None:
        """Waits for the commits that are under way."""
        commits = [stream.commit for stream in self._streams.values() if stream.commit]
        await asyncio.gather(*commits, return_exceptions=True)

    # --- Before the bytes

    async def _stored(self, vector: DataVector) -> DataVector | None:
        """The vector if it is here already: recorded, just being committed, or left unrecorded by a crash.

        A vector whose file is lost or damaged does not count as here, though it has its record.
        """
        stream = self._streams.get(vector.file)
        if stream and stream.commit:
            await asyncio.wait([stream.commit])
        self._recorded(vector)
        blob = self._store.blob(*vector.file)
        holds = await asyncio.to_thread(_holds, blob, blob.name)
        # While the file was read, another call may have recorded it, and a withdrawal may have taken it back.
        recorded = self._recorded(vector)
        if not holds or not blob.is_file():
            return None
        if recorded:
            return recorded
        self._check_quota(vector.spec.hospital)
        return self._add(vector)

    def _recorded(self, announced: DataVector) -> DataVector | None:
        """The record of a vector that may still be merged, or None if there is no record, and the vector may come.

        A vector is refused if a newer one has taken its place, or if it was taken back: by this hospital, or by another
        one that had sent the same bytes.
        """
        spec = announced.spec
        if withdrawal := self._records.withdrawal(*announced.file):
            raise _already(withdrawal.vector, withdrawal.withdrawn_at)
        vectors = self._records.by_name(DataVector)
        vector = vectors.get(announced.name)
        if vector is None and (left := _record_to_be(self._store.upload(*announced.file))) and not left.granted:
            vector = left
        rivals = (each for each in vectors.values() if each.place == announced.place)
        last = last_sequence(rivals, spec.hospital, spec.base_model_ref)
        if vector is None:
            if spec.sequence < last:
                raise Replaced(
                    f"{spec.hospital!r} has sent a newer vector (sequence {last}) than this one ({spec.sequence})",
                    remedy="to send this one all the same, remove vector.json in the agent's state folder, "
                    "and start it",
                )
            return None
        if not vector.granted:
            raise _already(vector.name, vector.status.withdrawn_at)  # the operator writes the time a moment later
        if vector.spec.sequence < last or vector.status.erased_at is not None:
            raise Replaced(
                f"{vector.name} was replaced by a newer vector",
                remedy="nothing is to be done, as the newer one counts; to replace that, change training.seed or the "
                "images, then train again",
            )
        return vector

    def _add(self, vector: DataVector) -> DataVector:
        if vector.spec.start:
            self._store.note_generations()
        recorded = self._records.add(_stored_now(vector))
        self._wake()
        shutil.rmtree(self._store.upload(*vector.file), ignore_errors=True)
        return recorded

    def _check_quota(self, hospital: str) -> None:
        own = [vector for vector in self._records.vectors() if vector.spec.hospital == hospital]
        stored = [vector.status.stored_at for vector in own if vector.status.stored_at]
        if sum(map(is_of_late, stored)) >= MOST_A_DAY:
            raise QuotaExceeded(
                f"{hospital!r} has sent {MOST_A_DAY} vectors within a day, more are not taken",
                remedy="wait until tomorrow",
            )
        kept = [vector.name for vector in own if self._store.blob_size(vector) is not None]
        if len(kept) >= self._limits.vectors_per_hospital:
            raise QuotaExceeded(
                f"{hospital!r} has {len(kept)} vectors here, more are not kept",
                remedy="withdraw, or wait until replaced ones are erased",
            )

    def _take_over(self, vector: DataVector) -> None:
        """Ends an older stream of this vector, and makes room for the new one.

        A hospital with too many vectors or open streams is refused. Its oldest abandoned uploads over the quota are
        discarded.
        """
        hospital, sha256 = vector.file
        if older := self._streams.pop(vector.file, None):
            older.end(interrupted("another stream of this vector took over"))
        self._check_quota(hospital)
        streaming = {other for name, other in self._streams if name == hospital}
        if len(streaming) >= self._limits.uploads_per_hospital:
            raise QuotaExceeded(
                f"{hospital!r} has {len(streaming)} open uploads, more are not taken",
                remedy="let one end first",
            )
        open_now = {*streaming, sha256}
        abandoned = [folder for folder in self._store.uploads(hospital) if folder.name not in open_now]
        for folder in abandoned[: max(len(abandoned) + len(open_now) - self._limits.uploads_per_hospital, 0)]:
            self._discard(hospital, folder)

    def _note(self, vector: DataVector) -> None:
        """Makes the folder of a vector on its way, with its future record."""
        folder = self._store.upload(*vector.file)
        if _record_to_be(folder) is None:
            write_json(folder / RECORD, _stored_now(vector).dump(), mode=0o600)

    def _discard(self, hospital: str, folder: Path) -> None:
        """Removes a vector that is not recorded: what has arrived of it, or the blob that a crash has left."""
        recorded = {
            vector.spec.artifact.digest
            for vector in self._records.vectors()
            if vector.granted and vector.spec.hospital == hospital
        }
        if f"sha256:{folder.name}" not in recorded:
            self._store.erase_blob(hospital, folder.name)
        shutil.rmtree(folder, ignore_errors=True)

    async def _commit(self, stream: Stream, path: Path) -> DataVector:
        try:
            with disk_full_at(path):
                await asyncio.to_thread(fsync, path)
                return self._record(stream, path)
        except FileNotFoundError:
            stream.ending.check()  # a withdrawal has removed it
            raise
        finally:
            self._close(stream)

    def _record(self, stream: Stream, path: Path) -> DataVector:
        """Makes a vector of a file on disk, in one step.

        So a withdrawal comes either before this step, and prevents it, or after it, and finds the vector.
        """
        stream.ending.check()
        blob = self._store.blob(*stream.vector.file)
        if not blob.parent.is_dir():
            blob.parent.mkdir()
            fsync(blob.parent.parent)
        path.rename(blob)
        fsync(blob.parent)
        try:
            return self._add(stream.vector)
        except DataVectorError:
            blob.rename(path)
            raise

    def _close(self, stream: Stream) -> None:
        if self._streams.get(stream.vector.file) is stream:
            del self._streams[stream.vector.file]


def _stored_now(vector: DataVector) -> DataVector:
    """The record of a vector whose file is there from now on."""
    metadata = Metadata(name=vector.name, creation_timestamp=(now := utc_now()))
    return vector.model_copy(update={"metadata": metadata, "status": VectorStatus(stored_at=now)})


def _already(vector: str, when: datetime | None) -> AlreadyWithdrawn:
    return AlreadyWithdrawn(
        f"{vector} was withdrawn" + (f" at {when:%Y-%m-%d %H:%M}Z" if when else ""),
        remedy="consent goes one way: to take part again run `datavector rejoin`, then train with another seed",
    )


def _record_to_be(folder: Path) -> DataVector | None:
    """The future record of a vector on its way; None if its folder has none, or a damaged one."""
    try:
        return DataVector.parse(json.loads((folder / RECORD).read_bytes()))
    except (FileNotFoundError, ValueError):
        return None


def _holds(path: Path, sha256: str) -> bool:
    try:
        status = path.stat()
        return remember_sha256(path, status.st_size, status.st_mtime_ns, status.st_ino) == sha256
    except FileNotFoundError:
        return False


@lru_cache(maxsize=256)
def remember_sha256(path: Path, size: int, mtime_ns: int, inode: int) -> str:  # noqa: ARG001  they change with the file
    """SHA-256 of a file, which is read once."""
    return sha256_file(path)
