"""The input of a merge method: the hospitals' vectors, block by block, with their sample counts and inner products."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorSpec
from datavector.utils.cpu_memory import in_threads

DoubleArray = NDArray[np.float64]

BLOCK_ELEMENTS, ROW_ELEMENTS = 1 << 20, 1 << 17  # elements of a block: of all vectors together, and of each


class Tensors(Protocol):
    """Named tensors that are read as float32, from any element on. Several threads may read at once."""

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        """Fills `values` with the elements of a tensor from `start` on."""


@dataclass(frozen=True, eq=False)
class Block:
    """The same elements of the same tensor from every vector.

    Attributes:
        rows: float32, shape (hospitals, elements); a method may overwrite them.
        tensor: its name.
        start: the first element's place in the tensor.
    """

    rows: FloatArray
    tensor: str = ""
    start: int = 0


@dataclass(frozen=True, eq=False)
class Cohort:
    """The vectors of a merge.

    Attributes:
        tensors: those that are merged, in order.
        sources: each hospital's vector.
        samples: each hospital's number of training images.
        keys: a text for each vector that tells it from the others, such as its digest.
    """

    tensors: tuple[TensorSpec, ...]
    sources: tuple[Tensors, ...]
    samples: tuple[int, ...] = ()
    keys: tuple[str, ...] = ()

    def __len__(self) -> int:
        return len(self.sources)

    @property
    def block_length(self) -> int:
        """The number of elements in a block.

        It depends on nothing but the number of vectors, so a merge rounds the same on every machine.
        """
        return max(min(ROW_ELEMENTS, BLOCK_ELEMENTS // len(self)), 1)

    def blocks(self, tensor: TensorSpec, start: int = 0, end: int | None = None) -> Iterator[Block]:
        """Yields a tensor's elements from `start` to `end` in blocks. Each block overwrites the rows of the last."""
        end = tensor.elements if end is None else end
        rows = np.empty((len(self), min(self.block_length, end - start)), dtype=FLOAT)
        for at in range(start, end, self.block_length):
            part = rows[:, : end - at]
            for source, row in zip(self.sources, part, strict=True):
                source.read_slice(row, tensor.name, at)
            yield Block(part, tensor.name, at)

    @cached_property
    def grams(self) -> dict[str, DoubleArray]:
        """The inner products of all vectors for each tensor, by its name: shape (hospitals, hospitals)."""
        names = [tensor.name for tensor in self.tensors]
        return dict(zip(names, in_threads(self._gram_of, self.tensors), strict=True))

    def _gram_of(self, tensor: TensorSpec) -> DoubleArray:
        total = np.zeros((len(self), len(self)))
        for block in self.blocks(tensor):
            rows = block.rows.astype(np.float64)
            total += rows @ rows.T
        return (total + total.T) / 2

    @cached_property
    def gram(self) -> DoubleArray:
        """The inner products over all tensors together."""
        total = np.zeros((len(self), len(self)))
        for matrix in self.grams.values():
            total += matrix
        return total


@dataclass(frozen=True, eq=False)
class WholeTensor:
    """One tensor of every vector, for methods that look at whole weight matrices."""

    spec: TensorSpec
    cohort: Cohort

    def sum(self) -> DoubleArray:
        """The sum over hospitals, in the tensor's shape."""
        total = np.empty(self.spec.elements)
        for block in self.cohort.blocks(self.spec):
            total[block.start : block.start + block.rows.shape[1]] = sum_rows(block.rows)
        return total.reshape(self.spec.shape)


def sum_rows(rows: FloatArray, weights: DoubleArray | None = None) -> DoubleArray:
    """The sum over hospitals in float64. Each row is multiplied by its weight, if there are weights.

    Rows are added one after the other. So an element's sum does not depend on its neighbours in the block, as it may
    with `numpy.sum`.
    """
    total = np.zeros(rows.shape[1])
    for index, row in enumerate(rows):
        total += row if weights is None else row * weights[index]
    return total


def cosines(gram: DoubleArray) -> DoubleArray:
    """Cosines between all vectors, from their inner products; 0 for a vector of zeros."""
    norms = np.sqrt(np.diag(gram))
    products = norms[:, None] * norms[None, :]
    shares: DoubleArray = np.divide(gram, products, out=np.zeros_like(gram), where=products > 0)
    return shares
