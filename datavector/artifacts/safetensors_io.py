"""Read and write safetensors files of float32 tensors whose layout is known in advance.

The base model determines the layout of its data vectors and of merged weights. A layout determines a file's header byte
for byte, so headers are compared, not parsed. The format is described at
https://github.com/huggingface/safetensors#format.
"""

import json
import math
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Self

import numpy as np
from numpy.typing import NDArray

from datavector.errors import WrongLayout
from datavector.utils.fs import atomic_write, read_at

FloatArray = NDArray[np.float32]
FLOAT = np.dtype("<f4")


@dataclass(frozen=True)
class TensorSpec:
    """Name and shape of one float32 tensor."""

    name: str
    shape: tuple[int, ...]

    @property
    def elements(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)


@dataclass(frozen=True)
class Layout:
    """The names, shapes and byte offsets of the tensors in a file.

    Attributes:
        tensors: sorted by name, as in the file.
        metadata: the key-value pairs of the header's `__metadata__`.
    """

    tensors: tuple[TensorSpec, ...]
    metadata: tuple[tuple[str, str], ...] = ()

    def __post_init__(self) -> None:
        names = [tensor.name for tensor in self.tensors]
        if names != sorted(set(names)):
            raise WrongLayout("tensor names are not sorted or not unique", remedy="sort the tensors by name")

    def with_metadata(self, **metadata: str) -> Layout:
        return Layout(self.tensors, tuple(sorted(metadata.items())))

    @cached_property
    def header(self) -> bytes:
        """The first bytes of the file: the header's length, then JSON, padded with spaces to a multiple of 8 bytes."""
        content: dict[str, object] = {"__metadata__": dict(self.metadata)} if self.metadata else {}
        for tensor, (start, end) in zip(self.tensors, pairwise(self._boundaries(0)), strict=True):
            content[tensor.name] = {"dtype": "F32", "shape": list(tensor.shape), "data_offsets": [start, end]}
        text = json.dumps(content, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)
        return len(text).to_bytes(8, "little") + text

    @cached_property
    def offsets(self) -> Mapping[str, int]:
        """The offset of each tensor, in bytes from the start of the file."""
        return dict(zip(self.by_name, self._boundaries(len(self.header)), strict=False))

    def _boundaries(self, start: int) -> Iterator[int]:
        """Yield `start`, the byte offset of the first tensor, and then the end offset of each tensor."""
        return accumulate((tensor.elements * FLOAT.itemsize for tensor in self.tensors), initial=start)

    @cached_property
    def elements(self) -> int:
        """Number of elements in all tensors."""
        return sum(tensor.elements for tensor in self.tensors)

    @property
    def size(self) -> int:
        """Size of the file, in bytes."""
        return len(self.header) + self.elements * FLOAT.itemsize

    @cached_property
    def by_name(self) -> Mapping[str, TensorSpec]:
        return {tensor.name: tensor for tensor in self.tensors}


class TensorFile:
    """An open safetensors file, read one tensor or slice at a time.

    Raises:
        WrongLayout: the file's size or header does not match the layout.
    """

    def __init__(self, path: Path, layout: Layout) -> None:
        self.path = path
        self.layout = layout
        self._descriptor = os.open(path, os.O_RDONLY)
        try:
            self._check_layout()
        except BaseException:
            self.close()
            raise

    def _check_layout(self) -> None:
        size = os.fstat(self._descriptor).st_size
        if size != self.layout.size:
            raise WrongLayout(
                f"{self.path} has {size} bytes, but its base model requires {self.layout.size}",
                remedy="it is truncated, or belongs to another base model: create it again",
            )
        header = self.layout.header
        if os.pread(self._descriptor, len(header), 0) != header:
            raise WrongLayout(
                f"{self.path} does not begin with the header that its base model requires",
                remedy="it belongs to another base model, or to another version of it: create it again",
            )

    def read(self, name: str) -> FloatArray:
        """Return a copy of a tensor."""
        values: FloatArray = np.empty(self.layout.by_name[name].shape, dtype=FLOAT)
        self.read_slice(values, name, 0)
        return values

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        """Fill the contiguous array `values` with the flattened tensor's elements from index `start` on."""
        offset = self.layout.offsets[tensor] + start * FLOAT.itemsize
        if not read_at(self._descriptor, values.reshape(-1).data.cast("B"), offset):
            raise WrongLayout(f"{self.path} is truncated", remedy="it changed while it was being read: create it again")

    def close(self) -> None:
        os.close(self._descriptor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def write_tensors(path: Path, layout: Layout, tensors: Iterable[FloatArray], *, mode: int = 0o644) -> None:
    """Write a safetensors file atomically.

    Args:
        tensors: in the layout's order. With a generator, only one of them is in memory at a time.
    """
    with atomic_write(path, mode=mode) as file:
        file.write(layout.header)
        for spec, tensor in zip(layout.tensors, tensors, strict=True):
            if tensor.shape != spec.shape:
                raise WrongLayout(
                    f"{spec.name} has shape {tensor.shape}, but its base model requires {spec.shape}",
                    remedy="use weights of this model's architecture and classes",
                )
            file.write(np.ascontiguousarray(tensor, dtype=FLOAT).data)
