"""Reads and writes safetensors files of float32 tensors whose layout is known.

The base model determines the layout of its data vectors and of merged weights. A layout determines a file's header byte
for byte, so headers are compared, not parsed. The format is described at
https://github.com/huggingface/safetensors#format.
"""

from __future__ import annotations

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
        return math.prod(self.shape)


@dataclass(frozen=True)
class Layout:
    """The tensors of a file and their places.

    Attributes:
        tensors: sorted by name, as in the file.
        metadata: names and values in the header's `__metadata__`.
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
        for tensor, (begin, end) in zip(self.tensors, pairwise(self._ends(0)), strict=True):
            content[tensor.name] = {"dtype": "F32", "shape": list(tensor.shape), "data_offsets": [begin, end]}
        text = json.dumps(content, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)
        return len(text).to_bytes(8, "little") + text

    @cached_property
    def offsets(self) -> Mapping[str, int]:
        """The place at which each tensor begins, in bytes from the start of the file."""
        return dict(zip(self.by_name, self._ends(len(self.header)), strict=False))

    def _ends(self, begin: int) -> Iterator[int]:
        """The begin of the first tensor, in bytes, then the end of each."""
        return accumulate((tensor.elements * FLOAT.itemsize for tensor in self.tensors), initial=begin)

    @cached_property
    def elements(self) -> int:
        return sum(tensor.elements for tensor in self.tensors)

    @property
    def size(self) -> int:
        """Length of the whole file in bytes."""
        return len(self.header) + self.elements * FLOAT.itemsize

    @cached_property
    def by_name(self) -> Mapping[str, TensorSpec]:
        return {tensor.name: tensor for tensor in self.tensors}


class TensorFile:
    """A file opened for reading, one tensor or part of it at a time.

    Raises WrongLayout if the file's length or header does not fit the layout.

    Args:
        overrides: tensors that are read in place of the file's, by name.
    """

    def __init__(self, path: Path, layout: Layout, *, overrides: Mapping[str, FloatArray] | None = None) -> None:
        self.path = path
        self.layout = layout
        self._overrides = overrides or {}
        self._descriptor = os.open(path, os.O_RDONLY)
        try:
            self._check()
        except BaseException:
            self.close()
            raise

    def _check(self) -> None:
        size = os.fstat(self._descriptor).st_size
        if size != self.layout.size:
            raise WrongLayout(
                f"{self.path} has {size} bytes, its model demands {self.layout.size}",
                remedy="it was made for another model, or cut short: make it again",
            )
        header = self.layout.header
        if os.pread(self._descriptor, len(header), 0) != header:
            raise WrongLayout(
                f"{self.path} does not begin with the header that its model demands",
                remedy="it was made for another model or another version of it: make it again",
            )

    def read(self, name: str) -> FloatArray:
        """A copy of a tensor."""
        values: FloatArray = np.empty(self.layout.by_name[name].shape, dtype=FLOAT)
        self.read_slice(values, name, 0)
        return values

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        """Fills a contiguous array with the elements of a tensor from `start` on."""
        if tensor in self._overrides:
            values.reshape(-1)[:] = self._overrides[tensor].reshape(-1)[start : start + values.size]
            return
        offset = self.layout.offsets[tensor] + start * FLOAT.itemsize
        if not read_at(self._descriptor, values.reshape(-1).data.cast("B"), offset):
            raise WrongLayout(f"{self.path} ends too early", remedy="it changed while it was read: make it again")

    def close(self) -> None:
        os.close(self._descriptor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def write_tensors(path: Path, layout: Layout, tensors: Iterable[FloatArray], *, mode: int = 0o644) -> None:
    """Writes a file atomically.

    Args:
        tensors: in the layout's order. A generator needs memory for only one of them.
    """
    with atomic_write(path, mode=mode) as file:
        file.write(layout.header)
        for spec, tensor in zip(layout.tensors, tensors, strict=True):
            if tensor.shape != spec.shape:
                raise WrongLayout(
                    f"{spec.name} has shape {tensor.shape}, its model demands {spec.shape}",
                    remedy="use weights of this model's architecture and classes",
                )
            file.write(np.ascontiguousarray(tensor, dtype=FLOAT).data)
