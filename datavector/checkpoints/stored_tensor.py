"""A tensor in a checkpoint file, whose data is read on demand."""

import math
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.errors import ArtifactError
from datavector.utils.fs import read_at

# By safetensors' names, in the order in which safetensors stores them: widest first, so that all data is aligned.
# The name of each numpy dtype is also that of the torch dtype.
DTYPES: dict[str, np.dtype[Any]] = {
    "U64": np.dtype("<u8"),
    "I64": np.dtype("<i8"),
    "F64": np.dtype("<f8"),
    "C64": np.dtype("<c8"),
    "F32": FLOAT,
    "U32": np.dtype("<u4"),
    "I32": np.dtype("<i4"),
    "BF16": np.dtype(ml_dtypes.bfloat16),
    "F16": np.dtype("<f2"),
    "U16": np.dtype("<u2"),
    "I16": np.dtype("<i2"),
    "F8_E8M0": np.dtype(ml_dtypes.float8_e8m0fnu),
    "F8_E4M3": np.dtype(ml_dtypes.float8_e4m3fn),
    "F8_E5M2": np.dtype(ml_dtypes.float8_e5m2),
    "I8": np.dtype("i1"),
    "U8": np.dtype("u1"),
    "BOOL": np.dtype("?"),
}
FLOAT_DTYPES = frozenset({"F64", "F32", "BF16", "F16"})


@dataclass(frozen=True)
class StoredTensor:
    """The location of a tensor's data. Tied weights in a PyTorch file compare equal. Reading is thread-safe.

    Attributes:
        dtype: a key of DTYPES.
        offset: position of the first element, in bytes from the start of the file.
    """

    path: Path
    dtype: str
    shape: tuple[int, ...]
    offset: int

    @property
    def is_float(self) -> bool:
        """True for floating-point types of at least 16 bits."""
        return self.dtype in FLOAT_DTYPES

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * DTYPES[self.dtype].itemsize

    def read(self) -> NDArray[Any]:
        """Return a contiguous copy of the tensor, in its stored dtype."""
        values = np.empty(self.shape, dtype=DTYPES[self.dtype])
        self._read_into(values.reshape(-1), 0)
        return values

    def read_slice(self, values: FloatArray, start: int) -> None:
        """Fill `values` with the flattened tensor's elements from index `start` on, converted to float32."""
        if self.dtype == "F32":
            self._read_into(values, start)
            return
        stored = np.empty(len(values), dtype=DTYPES[self.dtype])
        self._read_into(stored, start)
        values[:] = stored

    def _read_into(self, values: NDArray[Any], start: int) -> None:
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            is_complete = read_at(descriptor, values.view(np.uint8).data, self.offset + start * values.itemsize)
        finally:
            os.close(descriptor)
        if not is_complete:
            raise ArtifactError(f"{self.path} is truncated", remedy="it changed while it was being read: try again")
