"""A hospital's data vector: its fine-tuned weights minus the start weights (arXiv 2408.13038, section 3), plus noise.

A vector is a safetensors file with the deltas of all trainable tensors. The base model determines the header byte
for byte, so the receiver parses nothing: it checks the length, the header, the digest, and that all values are finite.

`agent.training.finetune` calls `write_vector` after a training; `vector_noise` explains the noise. Next,
`agent.transport.upload` sends the file, which the receiver checks with `VectorScanner`.
"""

import hashlib
import hmac
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, Layout, TensorFile, write_tensors
from datavector.artifacts.vector_noise import add_noise, noise_scales
from datavector.errors import ArtifactError, WrongLayout
from datavector.utils.fs import sha256_file

MAX_ABS_VALUE = 1e12  # far above any real weight delta, and small enough for sums to stay finite


def write_vector(path: Path, base: BaseModelFolder, tuned: Mapping[str, FloatArray], secret: bytes) -> str:
    """Write the data vector of fine-tuned weights to a file that only its owner may read.

    Args:
        tuned: the fine-tuned tensors by name, float32, in the base model's shapes.
        secret: the hospital's. Whoever knows it can test guesses about the weights without noise.

    Returns:
        SHA-256 of the file, 64 hexadecimal digits.
    """
    if not _is_written(path, base, _noisy_deltas(base, tuned, secret)):  # an agent comes here at every start
        write_tensors(path, base.vector_layout, _noisy_deltas(base, tuned, secret), mode=0o600)
    return sha256_file(path)


def _is_written(path: Path, base: BaseModelFolder, deltas: Iterator[FloatArray]) -> bool:
    try:
        if path.stat().st_mode & 0o077:  # others may read it, as after a volume's fsGroup was applied
            return False
        with open_vector(path, base) as file:
            pairs = zip(file.layout.tensors, deltas, strict=True)
            return all(file.read(spec.name).tobytes() == delta.tobytes() for spec, delta in pairs)
    except OSError, WrongLayout:
        return False


def vector_name(hospital: str, base_digest: str, sha256: str) -> str:
    """Return the deterministic resource name of a vector.

    Args:
        base_digest: Digest of the base model, as sha256:<hex>.
        sha256: Hash of the vector's file, as 64 hex digits.
    """
    suffix = hashlib.sha256(f"{base_digest}{sha256}".encode()).hexdigest()[:10]
    return f"{hospital}-{suffix}"


def open_vector(path: Path, base: BaseModelFolder) -> TensorFile:
    """Open a vector of `base` for reading."""
    return TensorFile(path, base.vector_layout)


class VectorScanner:
    """A streaming validator for an uploaded vector: call `feed` with chunks of any size, and then `finish`."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.offset = 0
        self._digest = hashlib.sha256()
        self._partial_float = b""  # the first bytes of a float that continues in the next chunk

    def feed(self, chunk: bytes | memoryview) -> None:
        """Validate the next chunk.

        Raises:
            WrongLayout: the header differs, or the file is too long.
            ArtifactError: a value is NaN, infinite, or larger in magnitude than MAX_ABS_VALUE.
        """
        header = self.layout.header
        chunk_start = self.offset
        self.offset += len(chunk)
        if self.offset > self.layout.size:
            raise WrongLayout(
                f"the vector is longer than the {self.layout.size} bytes that its base model requires",
                remedy="send a vector of the base model that the aggregator merges",
            )
        header_part = memoryview(chunk)[: max(len(header) - chunk_start, 0)]
        if header_part != header[chunk_start : chunk_start + len(header_part)]:
            raise WrongLayout(
                "the vector's header is not the one that its base model requires",
                remedy="send a vector of the base model that the aggregator merges; a different architecture, "
                "class list or software version gives another header",
            )
        self._require_finite(memoryview(chunk)[len(header_part) :])
        self._digest.update(chunk)

    def finish(self, *, size: int, sha256: str) -> None:
        """Compare the length and SHA-256 of the received bytes with those that the sender announced.

        Raises:
            ArtifactError: they differ.
        """
        if (self.offset, self._digest.hexdigest()) != (size, sha256) or size != self.layout.size:
            raise ArtifactError(
                f"{self.offset} bytes arrived with SHA-256 {self._digest.hexdigest()}, "
                f"but the sender announced {size} bytes with {sha256}",
                remedy="the vector was corrupted in transit or on disk: send the vector again from its start",
            )

    def _require_finite(self, payload: memoryview) -> None:
        if self._partial_float:
            payload = memoryview(self._partial_float + bytes(payload))
        complete_bytes = len(payload) - len(payload) % FLOAT.itemsize
        self._partial_float = bytes(payload[complete_bytes:])
        values = np.frombuffer(payload[:complete_bytes], dtype=FLOAT)
        if (
            not -MAX_ABS_VALUE <= values.min(initial=0.0) <= values.max(initial=0.0) <= MAX_ABS_VALUE
        ):  # NaN fails the comparison too
            raise ArtifactError(
                f"the vector holds NaN, infinity or a value beyond {-MAX_ABS_VALUE:g} to {MAX_ABS_VALUE:g} before byte "
                f"{self.offset}",
                remedy="if training diverged, lower learning_rate, and train again",
            )


def _noisy_deltas(base: BaseModelFolder, tuned: Mapping[str, FloatArray], secret: bytes) -> Iterator[FloatArray]:
    """Yield the vector's tensors, with noise that depends on the secret, the base model and every trained weight."""
    digest = hashlib.sha256(base.vector_layout.header)
    for delta in _weight_deltas(base, tuned):
        digest.update(delta.tobytes())
    key = hmac.digest(secret, digest.digest(), "sha256")
    scales = noise_scales(base)
    for name, delta in zip(base.vector_layout.by_name, _weight_deltas(base, tuned), strict=True):
        yield add_noise(delta, name, scales[name], key) if name in scales else delta


def _weight_deltas(base: BaseModelFolder, tuned: Mapping[str, FloatArray]) -> Iterator[FloatArray]:
    """Subtract the start weights from the fine-tuned ones, tensor by tensor."""
    with base.open_start_weights() as start:
        for name in (spec.name for spec in base.trainable_layout.tensors):
            if name not in tuned:
                remedy = "fine-tune the base model's own architecture"
                raise WrongLayout(f"fine-tuned weights lack {name}", remedy=remedy)
            start_values = start.read(name)
            if tuned[name].shape != start_values.shape:  # numpy would broadcast some shapes
                raise WrongLayout(
                    f"{name} has shape {tuned[name].shape}, but its base model requires {start_values.shape}",
                    remedy="fine-tune the base model's own architecture and classes",
                )
            delta = tuned[name].astype(FLOAT) - start_values
            if not np.isfinite(delta).all():
                raise ArtifactError(f"{name} became NaN or infinite", remedy="lower learning_rate and train again")
            yield delta
