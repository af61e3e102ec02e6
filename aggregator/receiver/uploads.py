"""Resumable uploads of vectors: offsets, quotas, takeover by a newer stream, commit and withdrawal.

Called by `receiver.service` for what an agent sends. A complete vector is recorded in the store's inbox. Next,
`Reconciler.reconcile` registers it as a DataVector, and plans a merge.

A vector's *blob* is its final file in the store. An *announcement* is the metadata that precedes its bytes.

The order on commit is: fsync the file, rename it to its blob, fsync the folder, record the vector, reply. After a
crash between any two of these steps, the next attempt does the rest.

Until a vector is recorded, it has an upload folder with the partial file and a *pending record*, the DataVector that
it will become. A withdrawal therefore covers unfinished uploads too.
"""

import asyncio
import json
import logging
import math
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import numpy as np

from aggregator.control.planning.revocation import mark_withdrawn
from aggregator.receiver.metrics import Metrics
from aggregator.receiver.resource_view import ResourceView
from aggregator.receiver.upload_stream import (
    SHA256_PATTERN,
    AbortHandle,
    ReadMessage,
    abortable,
    append_chunks,
    interrupted_error,
)
from aggregator.resources.common import Artifact, Metadata, utc_now
from aggregator.resources.vector import MAX_SAMPLE_COUNT, DataVector, Training, VectorSpec, VectorStatus, last_sequence
from aggregator.resources.version import ModelVersion, Phase
from aggregator.settings import Limits
from aggregator.store.files import PARTIAL_FILE, PENDING_RECORD_FILE, Store
from aggregator.store.hospital_withdrawals import require_taking_part
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import Layout
from datavector.artifacts.vector import VectorScanner, vector_name
from datavector.errors import (
    AlreadyWithdrawn,
    ArtifactError,
    DataVectorError,
    DiskFull,
    ProtocolError,
    QuotaExceeded,
    Replaced,
    TryAgain,
    UsageError,
    WrongLayout,
)
from datavector.labels import count_images
from datavector.utils.clock import is_within_last_day
from datavector.utils.digest_cache import cached_sha256
from datavector.utils.fs import fsync, translate_disk_full, write_json
from datavector.utils.paths import is_dir, is_file
from datavector.wire.v1.exchange_pb2 import BeginUploadReply, VectorInfo, WithdrawRequest

logger = logging.getLogger(__name__)

MAX_SEQUENCE = 2**31
MAX_STEPS = 10**9
MAX_VECTORS_PER_DAY = 100  # per hospital, because every vector's resource is retained for weeks


def parse_announcement(
    hospital: str, base: BaseModelFolder, info: VectorInfo, start_version: ModelVersion | None = None
) -> DataVector:
    """Validate a hospital's announcement of a vector against the base model, and return the vector's resource.

    Args:
        start_version: The merged version from which the vector was retrained. None for the base model.
    """
    if not _is_valid_announcement(info, base, start_version):
        raise ProtocolError(
            f"invalid announcement of a vector: SHA-256 {info.sha256[:80]!r}, sequence {info.sequence}, "
            f"{info.sample_count} images, {sum(info.class_counts)} labels in {len(info.class_counts)} classes, "
            f"generation {info.generation}",
            remedy="announce a digest of 64 hexadecimal digits, a sequence and an image count of at least 1, one count "
            "per class, and the generation that the aggregator requested",
        )
    if info.size != base.vector_layout.size:
        raise WrongLayout(
            f"the vector has {info.size} bytes, but vectors of {base.name} have {base.vector_layout.size}",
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
            start=start_version.name if start_version else None,
            generation=info.generation,
            top_up_of=info.top_up_of if 0 < info.top_up_of < info.sequence else None,
            training=_parse_training(info, base),
        ),
    )


def _parse_training(info: VectorInfo, base: BaseModelFolder) -> Training | None:
    """Return what the hospital used. Its noise must be the recipe's, whose energy the merge subtracts."""
    used = info.training
    if used.noise != base.recipe.noise:
        raise ProtocolError(
            f"the vector has {100 * used.noise:g}% of noise, but the recipe of {base.name} has "
            f"{100 * base.recipe.noise:g}%",
            remedy="upgrade the agent to the aggregator's version, and train again",
        )
    if not info.HasField("training"):
        return None
    if not (max(used.epochs, used.steps) <= MAX_STEPS and 0 <= used.learning_rate < math.inf):
        raise ProtocolError(
            f"invalid announcement of a training: {used.epochs} epochs, {used.steps} steps, "
            f"learning rate {used.learning_rate:g}",
            remedy="announce what the training has used",
        )
    return Training(epochs=used.epochs, steps=used.steps, learning_rate=used.learning_rate, noise=used.noise)


def _is_valid_announcement(info: VectorInfo, base: BaseModelFolder, start_version: ModelVersion | None) -> bool:
    if not SHA256_PATTERN.fullmatch(info.sha256):
        return False
    if not (1 <= info.sequence <= MAX_SEQUENCE and 1 <= info.sample_count <= MAX_SAMPLE_COUNT):
        return False
    if len(info.class_counts) not in (0, len(base.classes)):  # class counts are optional
        return False
    class_counts = np.array(info.class_counts, dtype=np.float64)
    if count_images(class_counts, base.classes.softmax_size) > info.sample_count:
        return False
    return info.generation == (start_version.spec.generation + 1 if start_version else 0)


@dataclass(eq=False)
class UploadStream:
    """One open Upload call. `commit` is set once all bytes have arrived."""

    vector: DataVector
    abort_handle: AbortHandle
    commit: asyncio.Task[DataVector] | None = None

    def abort(self, error: DataVectorError) -> None:
        """Abort the call: immediately while it is receiving, or at the commit's next check."""
        self.abort_handle.abort(error, immediately=self.commit is None)


class Uploads:
    """All uploads of a receiver. Only the newest stream of a vector may write to its file.

    Args:
        wake: Wakes the reconciler. Called after every recorded vector, even if its hospital has disconnected.
    """

    def __init__(
        self, store: Store, resources: ResourceView, metrics: Metrics, wake: Callable[[], None], limits: Limits
    ) -> None:
        self._store = store
        self._resources = resources
        self._metrics = metrics
        self._wake = wake
        self._limits = limits
        self._streams: dict[tuple[str, str], UploadStream] = {}  # by (hospital, SHA-256)

    async def begin(self, vector: DataVector) -> BeginUploadReply:
        """Return the offset at which a vector's upload resumes.

        An older stream of the same vector is aborted, so that the offset stays valid.

        Raises:
            DiskFull: The rest of the vector would not fit.
        """
        if stored := await self._find_stored(vector):
            return BeginUploadReply(offset=stored.spec.artifact.size, committed=True, vector=stored.name)
        self._claim_upload_slot(vector)
        path = self._store.upload(*vector.blob_key) / PARTIAL_FILE
        offset = path.stat().st_size if is_file(path) else 0
        remaining_bytes = vector.spec.artifact.size - offset
        if not self._store.has_room(remaining_bytes):
            raise DiskFull(path, needed=remaining_bytes)
        self._write_pending_record(vector)
        logger.debug("the upload of %s starts at byte %d of %d", vector.name, offset, vector.spec.artifact.size)
        return BeginUploadReply(offset=offset)

    async def receive(
        self,
        vector: DataVector,
        layout: Layout,
        offset: int,
        read: ReadMessage,
        *,
        is_resent: bool = False,
    ) -> DataVector:
        """Receive a vector's chunks from `offset` up to the final record, and commit the vector.

        The received bytes are kept if the stream stalls, ends early, or is taken over by another stream. They are
        discarded after an ArtifactError or DiskFull. If a resumed upload fails validation, the error is TryAgain.

        Args:
            is_resent: The vector may have arrived before a restore. That is recorded first, so that no plan lacks it.
        """
        if stored := await self._find_stored(vector):
            self._metrics.uploads.labels("repeated").inc()
            return stored
        self._claim_upload_slot(vector)
        folder = self._store.upload(*vector.blob_key)
        try:
            self._write_pending_record(vector)
            if is_resent:
                self._store.presume_merged(folder.name)
            async with abortable() as abort_handle:
                stream = UploadStream(vector, abort_handle)
                self._streams[vector.blob_key] = stream
                try:
                    scanner = VectorScanner(layout)
                    await append_chunks(
                        folder / PARTIAL_FILE, offset, read, scanner, folder.name, abort_handle, self._metrics
                    )
                    # The commit finishes even if the call is cancelled. An agent that lost the reply asks again.
                    stream.commit = asyncio.create_task(self._commit(stream, folder / PARTIAL_FILE))
                    recorded = await asyncio.shield(stream.commit)
                finally:
                    if stream.commit is None:
                        self._unregister(stream)
        except (ArtifactError, DiskFull) as error:
            self._metrics.uploads.labels("refused").inc()
            self._discard_folder(vector.spec.hospital, folder)
            if offset and isinstance(error, ArtifactError):  # a power cut may have left zeros in the partial file
                raise TryAgain(error.message, remedy="the agent uploads it again from its first byte") from error
            raise
        except BaseException:
            self._metrics.uploads.labels("interrupted").inc()
            raise
        self._metrics.uploads.labels("committed").inc()
        return recorded

    def withdraw(self, hospital: str, request: WithdrawRequest) -> tuple[list[str], list[str]]:
        """Withdraw a hospital's vectors, both recorded ones and unfinished uploads.

        Of an unfinished upload only the pending record stays, marked as withdrawn, until newer uploads evict it.

        Returns:
            The names of the withdrawn vectors, and the names of the versions that contain one.
        """
        listed_digests = {sent.sha256 for sent in request.sent}

        def is_covered(sha256: str, base_digest: str) -> bool:
            return request.base_digest in ("", base_digest) and (not request.only_sent or sha256 in listed_digests)

        recorded_names, revoked_versions = self._resources.withdraw(hospital, request)
        unfinished: dict[Path, DataVector] = {}
        for folder in self._store.uploads(hospital):
            pending = _read_pending_record(folder)
            if pending and is_covered(folder.name, pending.spec.base_model_ref):
                unfinished[folder] = pending
        names = sorted({*recorded_names, *(vector.name for vector in unfinished.values())})
        if request.preview:
            return names, revoked_versions

        error = AlreadyWithdrawn("this hospital withdrew the vector during its upload", remedy="do not send it again")
        for (uploader, sha256), stream in self._streams.items():
            if uploader == hospital and is_covered(sha256, stream.vector.spec.base_model_ref):
                stream.abort(error)
        for folder, vector in unfinished.items():
            self._discard_folder(hospital, folder)
            write_json(folder / PENDING_RECORD_FILE, mark_withdrawn(vector, utc_now()).dump(), mode=0o600)
        self.discard_withdrawn()
        return names, revoked_versions

    def discard_withdrawn(self) -> None:
        """Abort and remove the unfinished uploads that are withdrawn, or were retrained from a revoked version."""
        revoked = {version.name for version in self._resources.versions() if version.status.phase is Phase.REVOKED}
        for hospital, folder in self._store.all_uploads():
            pending = _read_pending_record(folder)
            if not (pending and pending.has_consent):
                continue
            if pending.spec.start in revoked or self._resources.blocking_withdrawal(*pending.blob_key):
                if stream := self._streams.get(pending.blob_key):
                    stream.abort(Replaced("the vector depends on withdrawn data", remedy="no action is needed"))
                self._discard_folder(hospital, folder)

    def discard(self, hospital: str, sha256: str) -> None:
        """Remove the partial upload of a vector, if there is one."""
        if SHA256_PATTERN.fullmatch(sha256):
            self._discard_folder(hospital, self._store.upload(hospital, sha256))

    async def finish_commits(self) -> None:
        """Wait for the commits in progress."""
        commits = [stream.commit for stream in self._streams.values() if stream.commit]
        await asyncio.gather(*commits, return_exceptions=True)

    # --- Checks before the transfer

    async def _find_stored(self, vector: DataVector) -> DataVector | None:
        """Return the vector's record if its file is stored already, so that no upload is needed.

        Waits for a commit in progress, and records a blob that a crash left unrecorded. Returns None for a recorded
        vector whose file is lost or damaged.
        """
        stream = self._streams.get(vector.blob_key)
        if stream and stream.commit:
            await asyncio.wait([stream.commit])
        self._require_acceptable(vector)
        blob = self._store.blob(*vector.blob_key)
        is_intact = await asyncio.to_thread(_has_digest, blob, blob.name)
        # While the file was being hashed, another call may have recorded or withdrawn the vector.
        recorded = self._require_acceptable(vector)
        if not is_intact or not is_file(blob):
            return None
        if recorded:
            return recorded
        self._check_quota(vector)
        return self._record_vector(vector)

    def _require_acceptable(self, announced: DataVector) -> DataVector | None:
        """Check that a vector may still be merged. Return its existing record, or None if it is new.

        Raises:
            AlreadyWithdrawn: The vector was withdrawn, by this hospital or by another one that sent the same bytes.
            NotRejoined: The hospital has withdrawn.
            UsageError: Another hospital has sent the same bytes, as a renamed one does.
            Replaced: The hospital has sent a newer vector for the same policy and generation.
        """
        spec = announced.spec
        if withdrawal := self._resources.blocking_withdrawal(*announced.blob_key):
            raise _already_withdrawn_error(withdrawal.vector, withdrawal.withdrawn_at)
        vectors = self._resources.by_name(DataVector)
        existing = vectors.get(announced.name)
        if existing is None:
            pending = _read_pending_record(self._store.upload(*announced.blob_key))
            if pending and not pending.has_consent:
                existing = pending
        if existing is None or existing.has_consent:
            require_taking_part(self._store.root, spec.hospital, spec.base_model_ref)
        same_slot = (vector for vector in vectors.values() if vector.slot == announced.slot)
        newest_sequence = last_sequence(same_slot, spec.hospital, spec.base_model_ref)
        if existing is None:
            if any(vector.spec.artifact.digest == spec.artifact.digest for vector in vectors.values()):
                raise UsageError(
                    "the aggregator has this vector under another hospital's name, and would count it twice",
                    remedy="use the earlier certificate, and see docs/coordinate-hospitals.md#renaming-a-hospital",
                )
            if spec.sequence < newest_sequence:
                raise Replaced(
                    f"{spec.hospital!r} has sent a newer vector (sequence {newest_sequence}) than this one "
                    f"({spec.sequence})",
                    remedy="to send this one anyway, remove vector.json from the agent's state folder and start the "
                    "agent",
                )
            return None
        if not existing.has_consent:
            # `withdrawn_at` may be None: the operator sets it a moment after the consent changes.
            raise _already_withdrawn_error(existing.name, existing.status.withdrawn_at)
        if existing.spec.sequence < newest_sequence or existing.status.erased_at is not None:
            raise Replaced(
                f"{existing.name} was replaced by a newer vector",
                remedy="no action is needed, as the newer one is used; to replace it, change training.seed or the "
                "images, then train again",
            )
        return existing

    def _check_quota(self, announced: DataVector) -> None:
        """Raise QuotaExceeded if a hospital has reached its limit of vectors per day, or of stored vectors."""
        hospital = announced.spec.hospital
        vectors = [vector for vector in self._resources.vectors() if vector.spec.hospital == hospital]
        recent = [
            vector for vector in vectors if vector.status.stored_at and is_within_last_day(vector.status.stored_at)
        ]
        if len(recent) >= MAX_VECTORS_PER_DAY:
            raise QuotaExceeded(
                f"{hospital!r} has sent {MAX_VECTORS_PER_DAY} vectors within a day, which is the limit",
                remedy="wait until tomorrow",
            )
        same_generation = (vector for vector in vectors if vector.spec.generation == announced.spec.generation)
        stored = [vector for vector in same_generation if self._store.blob_size(vector) is not None]
        if len(stored) >= self._limits.vectors_per_hospital:
            raise QuotaExceeded(
                f"{hospital!r} has {len(stored)} vectors stored, which is the limit",
                remedy="withdraw, or wait until replaced vectors are deleted",
            )

    def _claim_upload_slot(self, vector: DataVector) -> None:
        """Abort an older stream of this vector, and evict the hospital's oldest abandoned uploads above its limit.

        Raises:
            QuotaExceeded: The hospital has too many vectors or open streams.
        """
        hospital, sha256 = vector.blob_key
        max_uploads = self._limits.uploads_per_hospital
        if older_stream := self._streams.pop(vector.blob_key, None):
            older_stream.abort(interrupted_error("another stream of this vector took over"))
        self._check_quota(vector)
        streaming_digests = {digest for uploader, digest in self._streams if uploader == hospital}
        if len(streaming_digests) >= max_uploads:
            raise QuotaExceeded(
                f"{hospital!r} has {len(streaming_digests)} open uploads, which is the limit",
                remedy="wait for one to finish",
            )
        active_digests = {*streaming_digests, sha256}
        abandoned = [folder for folder in self._store.uploads(hospital) if folder.name not in active_digests]
        excess = max(len(abandoned) + len(active_digests) - max_uploads, 0)
        for folder in abandoned[:excess]:
            logger.debug("evicting the abandoned upload %s of %s", folder.name, hospital)
            self._discard_folder(hospital, folder)

    # --- Upload folders

    def _write_pending_record(self, vector: DataVector) -> None:
        """Create a vector's upload folder with its pending record, unless that exists."""
        folder = self._store.upload(*vector.blob_key)
        if _read_pending_record(folder) is None:
            write_json(folder / PENDING_RECORD_FILE, _with_timestamps(vector).dump(), mode=0o600)

    def _discard_folder(self, hospital: str, folder: Path) -> None:
        """Remove an upload folder, which is named by the SHA-256, and the blob unless it is recorded with consent."""
        recorded_digests = {
            vector.spec.artifact.digest
            for vector in self._resources.vectors()
            if vector.has_consent and vector.spec.hospital == hospital
        }
        if f"sha256:{folder.name}" not in recorded_digests:
            self._store.delete_blob(hospital, folder.name)
        shutil.rmtree(folder, ignore_errors=True)

    # --- Commit

    async def _commit(self, stream: UploadStream, path: Path) -> DataVector:
        try:
            with translate_disk_full(path):
                await asyncio.to_thread(fsync, path)
                return self._promote_to_blob(stream, path)
        except FileNotFoundError:
            stream.abort_handle.raise_if_aborted()  # a withdrawal has removed the file
            raise
        finally:
            self._unregister(stream)

    def _promote_to_blob(self, stream: UploadStream, path: Path) -> DataVector:
        """Rename a complete, synced file to its blob, and record the vector.

        This has no `await`. A withdrawal thus comes either before it and prevents it, or after it and finds the vector.
        """
        stream.abort_handle.raise_if_aborted()
        blob = self._store.blob(*stream.vector.blob_key)
        if not is_dir(blob.parent):
            blob.parent.mkdir()
            fsync(blob.parent.parent)
        path.rename(blob)
        fsync(blob.parent)
        try:
            return self._record_vector(stream.vector)
        except DataVectorError:
            blob.rename(path)
            raise

    def _record_vector(self, vector: DataVector) -> DataVector:
        """Add a vector whose blob exists to the inbox, and remove its upload folder."""
        recorded = self._resources.add(_with_timestamps(vector))
        self._wake()
        shutil.rmtree(self._store.upload(*vector.blob_key), ignore_errors=True)
        return recorded

    def _unregister(self, stream: UploadStream) -> None:
        if self._streams.get(stream.vector.blob_key) is stream:  # a newer stream may have taken over
            del self._streams[stream.vector.blob_key]


def _with_timestamps(vector: DataVector) -> DataVector:
    """Return a copy of the vector that was created and stored now."""
    now = utc_now()
    metadata = Metadata(name=vector.name, creation_timestamp=now)
    return vector.model_copy(update={"metadata": metadata, "status": VectorStatus(stored_at=now)})


def _already_withdrawn_error(name: str, withdrawn_at: datetime | None) -> AlreadyWithdrawn:
    message = f"{name} was withdrawn"
    if withdrawn_at:
        message += f" at {withdrawn_at:%Y-%m-%d %H:%M}Z"
    return AlreadyWithdrawn(
        message,
        remedy="a withdrawal is permanent: set a training.seed that you have not used, and start the agent again",
    )


def _read_pending_record(folder: Path) -> DataVector | None:
    """Read the pending record in an upload folder. Return None if it is missing or damaged."""
    try:
        return DataVector.parse(json.loads((folder / PENDING_RECORD_FILE).read_bytes()))
    except FileNotFoundError, ValueError:
        return None


def _has_digest(path: Path, sha256: str) -> bool:
    try:
        return cached_sha256(path) == sha256
    except FileNotFoundError:
        return False
