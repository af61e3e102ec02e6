"""The input of a merge method: the hospitals' vectors, read block by block, with their Gram matrices.

A vector's noise can have twenty times the squared norm of what it hides. It is independent of everything else, so it
adds only to a Gram matrix's diagonal, from which its expected energy is subtracted.

Tests: tests/datavector/merge/test_methods.py, tests/datavector/merge/test_engine.py.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorSpec
from datavector.utils.cpu_memory import thread_map

DoubleArray = NDArray[np.float64]

MAX_BLOCK_ELEMENTS = 1 << 20  # The size of a block, summed over all vectors.
MAX_ROW_ELEMENTS = 1 << 17  # The size of one vector's row in a block.


class TensorSource(Protocol):
    """Named tensors with thread-safe random access as float32."""

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        """Fill `values` with the elements of the flattened tensor, beginning at `start`."""


@dataclass(frozen=True, eq=False)
class Block:
    """The same slice of one flattened tensor from every vector.

    Attributes:
        rows: float32 `(num_vectors, num_elements)`. A merge method may overwrite it.
        tensor: Name of the tensor.
        start: Offset of the slice in the flattened tensor.
    """

    rows: FloatArray
    tensor: str = ""
    start: int = 0


@dataclass(frozen=True, eq=False)
class VectorSet:
    """The vectors of one merge, open for reading.

    Attributes:
        tensors: The tensors to merge, in order.
        sources: A reader for each vector.
        sample_counts: Number of training images behind each vector.
        ids: A unique string for each vector, such as its digest.
        noise_scales: The standard deviation of each vector's noise, by the name of each tensor that has any.
    """

    tensors: tuple[TensorSpec, ...]
    sources: tuple[TensorSource, ...]
    sample_counts: tuple[int, ...] = ()
    ids: tuple[str, ...] = ()
    noise_scales: Mapping[str, float] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.sources)

    @property
    def block_length(self) -> int:
        """The number of elements per vector in a block.

        It depends only on the number of vectors, so a merge rounds the same way on every machine.
        """
        return max(min(MAX_ROW_ELEMENTS, MAX_BLOCK_ELEMENTS // len(self)), 1)

    def blocks(self, tensor: TensorSpec, start: int = 0, end: int | None = None) -> Iterator[Block]:
        """Yield the elements `start:end` of a flattened tensor in blocks.

        All blocks share one buffer, so each is valid only until the next is read.
        """
        if end is None:
            end = tensor.elements
        buffer = np.empty((len(self), min(self.block_length, end - start)), dtype=FLOAT)
        for offset in range(start, end, self.block_length):
            rows = buffer[:, : end - offset]
            for source, row in zip(self.sources, rows, strict=True):
                source.read_slice(row, tensor.name, offset)
            yield Block(rows, tensor.name, offset)

    @cached_property
    def gram(self) -> DoubleArray:
        """The vectors' inner products over all tensors, without their noise: `(num_vectors, num_vectors)`."""
        return self.gram_of(self.tensors)

    def gram_of(self, tensors: Sequence[TensorSpec]) -> DoubleArray:
        """Return the inner products over some of the tensors, without the noise.

        The noise's energy is known only up to its sampling error. No squared norm is taken to be less than that error.
        """
        gram = np.zeros((len(self), len(self)))
        energy = energy_variance = 0.0
        for tensor in tensors:
            gram += self._noisy_grams[tensor.name]
            variance = self.noise_scales.get(tensor.name, 0.0) ** 2
            energy += tensor.elements * variance
            energy_variance += 2 * tensor.elements * variance**2  # of a chi-squared distribution
        np.fill_diagonal(gram, np.maximum(np.diag(gram) - energy, math.sqrt(energy_variance)))
        return gram

    @cached_property
    def _noisy_grams(self) -> dict[str, DoubleArray]:
        names = [tensor.name for tensor in self.tensors]
        return dict(zip(names, thread_map(self._compute_gram, self.tensors), strict=True))

    def _compute_gram(self, tensor: TensorSpec) -> DoubleArray:
        total = np.zeros((len(self), len(self)))
        for block in self.blocks(tensor):
            rows = block.rows.astype(np.float64)
            total += rows @ rows.T
        return (total + total.T) / 2  # Exactly symmetric, despite rounding.


@dataclass(frozen=True, eq=False)
class WholeTensor:
    """One tensor of every vector, for methods that operate on entire weight matrices."""

    spec: TensorSpec
    vectors: VectorSet

    def sum(self) -> DoubleArray:
        """Sum the tensor over all vectors, keeping its shape."""
        total = np.empty(self.spec.elements)
        for block in self.vectors.blocks(self.spec):
            total[block.start : block.start + block.rows.shape[1]] = sum_rows(block.rows)
        return total.reshape(self.spec.shape)


def sum_rows(rows: FloatArray, weights: DoubleArray | None = None) -> DoubleArray:
    """Sum the rows in float64, optionally with one weight per row.

    Rows are added sequentially. Unlike with `numpy.sum`, an element's result thus never depends on the block's shape.
    """
    total = np.zeros(rows.shape[1])
    for index, row in enumerate(rows):
        total += row if weights is None else row * weights[index]
    return total


def cosine_matrix(gram: DoubleArray) -> DoubleArray:
    """Convert a Gram matrix to pairwise cosine similarities. Those of a zero vector are 0."""
    norms = np.sqrt(np.diag(gram))
    norm_products = norms[:, None] * norms[None, :]
    similarities: DoubleArray = np.divide(gram, norm_products, out=np.zeros_like(gram), where=norm_products > 0)
    return similarities.clip(-1, 1)  # Norms without the noise are estimates.
