"""The data vector of a hospital: its fine-tuned weights minus those before training (arXiv 2408.13038, section 3).

A vector is a safetensors file with the differences of all tensors that are trained, BatchNorm statistics included. The
base model determines the header byte for byte. So a receiver needs no parser: it checks length, header, digest, and
that all values are finite.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, Layout, TensorFile, write_tensors
from datavector.errors import ArtifactError, WrongLayout
from datavector.utils.fs import sha256_file

LARGEST = 1e12  # larger than any training gives, and small enough for sums to stay finite


def write_vector(path: Path, base: BaseModel, tuned: Mapping[str, FloatArray]) -> str:
    """Writes the data vector of fine-tuned weights into a file that only its owner may read.

    Args:
        tuned: the fine-tuned tensors by name, float32, in the base model's shapes.
    Returns:
        SHA-256 of the file, 64 hexadecimal digits.
    """
    with base.open_start() as start:
        differences = (_difference(start, tuned, spec.name) for spec in base.tuned_layout.tensors)
        write_tensors(path, base.vector_layout, differences, mode=0o600)
    return sha256_file(path)


def open_vector(path: Path, base: BaseModel) -> TensorFile:
    """Opens a vector of `base` for reading."""
    return TensorFile(path, base.vector_layout)


class VectorScanner:
    """Checks a vector while it is received: `feed` takes all its bytes in chunks of any size, then `finish` ends."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.offset = 0
        self._digest = hashlib.sha256()
        self._carry = b""  # the first bytes of a float that continues in the next chunk

    def feed(self, chunk: bytes | memoryview) -> None:
        """Takes the next bytes.

        Raises:
            WrongLayout: the header differs, or the file is too long.
            ArtifactError: a value is NaN, infinite, or beyond LARGEST.
        """
        header, begin = self.layout.header, self.offset
        self.offset += len(chunk)
        if self.offset > self.layout.size:
            raise WrongLayout(
                f"the vector is longer than the {self.layout.size} bytes that its model demands",
                remedy="send a vector of the base model that the aggregator merges",
            )
        in_header = memoryview(chunk)[: max(len(header) - begin, 0)]
        if in_header != header[begin : begin + len(in_header)]:
            raise WrongLayout(
                "the vector's header is not the one that its model demands",
                remedy="send a vector of the base model that the aggregator merges; a different architecture, "
                "class list or software version gives another header",
            )
        self._require_finite(memoryview(chunk)[len(in_header) :])
        self._digest.update(chunk)

    def finish(self, *, size: int, sha256: str) -> None:
        """Compares length and SHA-256 of all bytes with those that the sender announced.

        Raises:
            ArtifactError: they differ.
        """
        if (self.offset, self._digest.hexdigest()) != (size, sha256) or size != self.layout.size:
            raise ArtifactError(
                f"{self.offset} bytes arrived with SHA-256 {self._digest.hexdigest()}, "
                f"announced were {size} bytes with {sha256}",
                remedy="the bytes changed on the way or on disk: send the vector again from its start",
            )

    def _require_finite(self, payload: memoryview) -> None:
        if self._carry:
            payload = memoryview(self._carry + bytes(payload))
        whole = len(payload) - len(payload) % FLOAT.itemsize
        self._carry = bytes(payload[whole:])
        values = np.frombuffer(payload[:whole], dtype=FLOAT)
        if not -LARGEST <= values.min(initial=0.0) <= values.max(initial=0.0) <= LARGEST:  # also true for NaN
            raise ArtifactError(
                f"the vector holds NaN, infinity or a value beyond {-LARGEST:g} to {LARGEST:g} before byte "
                f"{self.offset}",
                remedy="if training diverged, lower learning_rate, and train again",
            )


def _difference(start: TensorFile, tuned: Mapping[str, FloatArray], name: str) -> FloatArray:
    if name not in tuned:
        raise WrongLayout(f"fine-tuned weights lack {name}", remedy="fine-tune the base model's own architecture")
    before = start.read(name)
    if tuned[name].shape != before.shape:  # numpy would broadcast some shapes
        raise WrongLayout(
            f"{name} has shape {tuned[name].shape}, its model demands {before.shape}",
            remedy="fine-tune the base model's own architecture and classes",
        )
    difference: FloatArray = tuned[name].astype(FLOAT) - before
    if not np.isfinite(difference).all():
        raise ArtifactError(f"{name} became NaN or infinite", remedy="lower learning_rate and train again")
    return difference
