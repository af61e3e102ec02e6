"""Merges vector files block by block: memory depends neither on the model's size nor on the number of hospitals.

Every addition of floating-point numbers rounds, so a sum depends on its order. The vectors are therefore added in the
order of their digests: the same vectors give the same bytes, however they are listed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from datavector.artifacts.base_model import BaseModel, is_statistic
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorSpec
from datavector.artifacts.vector import open_vector
from datavector.errors import ArtifactError, DataVectorError
from datavector.merge.registry import Chosen, choose
from datavector.merge.vector_set import Cohort, DoubleArray, Tensors, WholeTensor
from datavector.utils.console import Progress
from datavector.utils.cpu_memory import in_threads
from datavector.utils.fs import atomic_write, sha256_file, write_at

RUN = 8  # neighbouring blocks that a thread merges in the same buffers

Write = Callable[[FloatArray, str, int], None]
"""Writes elements of a tensor, by its name, from one on; called from several threads."""


@dataclass(frozen=True)
class MergeInput:
    """One hospital's part of a merge.

    Attributes:
        path: the vector file.
        digest: "sha256:<hex>" of the file; if it is "", a merge computes it.
        samples: number of training images, for methods that weigh.
    """

    path: Path
    digest: str = ""
    samples: int = 1


def merge_vectors(
    base: BaseModel,
    vectors: Sequence[MergeInput],
    method: str,
    parameters: Mapping[str, Any],
    output: Path,
    *,
    share: float = 1.0,
    statistics: Mapping[str, FloatArray] = MappingProxyType({}),
    progress: Progress | None = None,
) -> None:
    """Writes the merged weights: theta + share * merge(vectors), where theta is what training started from.

    The file has only the tensors that are trained. A head that hospitals refit is no small change that could be scaled
    or summed: it becomes the plain mean of their heads, whatever the method.

    Args:
        vectors: of this base, in any order: the output's bytes are the same.
        method: a name from `datavector.merge.method_names()`.
        output: replaced atomically.
        share: the part of all hospitals that these vectors come from. The others count as vectors of zero.
        statistics: BatchNorm statistics by the tensors' names; the others stay those of theta.
        progress: called with the number of elements merged, and of all.
    Raises:
        ArtifactError: the merged weights overflow float32.
    """
    chosen, layout = choose(method, parameters), base.tuned_layout
    named = [each if each.digest else replace(each, digest=f"sha256:{sha256_file(each.path)}") for each in vectors]
    named.sort(key=lambda each: (each.digest, each.samples))
    with open_cohort(base, named) as cohort, base.open_start() as theta, atomic_write(output) as file:

        def write(values: FloatArray, tensor: str, start: int) -> None:
            write_at(file.fileno(), values.data.cast("B"), layout.offsets[tensor] + start * FLOAT.itemsize)

        merge_tensors(theta, cohort, chosen, write, share=share, progress=progress)
        if heads := _refitted_head(base):
            merge_tensors(theta, replace(cohort, tensors=heads), choose("mean", {}), write)
        write_at(file.fileno(), layout.header, 0)
        for spec in layout.tensors:
            if is_statistic(spec.name):
                values = statistics[spec.name] if spec.name in statistics else theta.read(spec.name)
                write(values.reshape(-1), spec.name, 0)


def merge_tensors(
    theta: Tensors,
    cohort: Cohort,
    chosen: Chosen,
    write: Write,
    *,
    share: float = 1.0,
    progress: Progress | None = None,
) -> None:
    """Writes theta + share * merged for the cohort's tensors, wherever they are read from and written to."""
    whole = chosen.method.whole

    def work(part: tuple[TensorSpec, int, int]) -> int:
        """Merges a part of a tensor: (tensor, first element, end). Returns the number of its elements."""
        spec, begin, end = part
        if whole:
            write_merged(spec, 0, merge(WholeTensor(spec, cohort)).reshape(-1))
        else:
            for block in cohort.blocks(spec, begin, end):
                write_merged(spec, block.start, merge(block))
        return end - begin

    def write_merged(spec: TensorSpec, start: int, change: FloatArray | DoubleArray) -> None:
        weights: FloatArray = np.empty(len(change), dtype=FLOAT)
        theta.read_slice(weights, spec.name, start)
        with np.errstate(over="ignore", invalid="ignore"):
            weights += change if share == 1 else share * change
        if not np.isfinite(weights).all():
            raise ArtifactError(
                f"the merged weights of {spec.name} overflow",
                remedy="a vector has values out of proportion: check the vectors, or use the mean",
            )
        write(weights, spec.name, start)

    with threadpool_limits(1, "blas"):  # `in_threads` uses the cores; and one thread's sums are the same everywhere
        merge = chosen.ready(cohort)
        parts = []
        for spec in cohort.tensors:
            length = max(spec.elements, 1) if whole else RUN * cohort.block_length
            parts += [(spec, at, min(at + length, spec.elements)) for at in range(0, spec.elements, length)]
        parts.sort(key=lambda part: part[1] - part[2])  # the longest first, so that no thread begins one at the end
        done, total = 0, sum(end - begin for _, begin, end in parts)
        for merged in in_threads(work, parts):
            done += merged
            if progress:
                progress(done, total)


def gram_matrix(base: BaseModel, vectors: Sequence[MergeInput]) -> DoubleArray:
    """Inner products of all vectors over the tensors that merge methods see: shape (hospitals, hospitals)."""
    with open_cohort(base, vectors) as cohort, threadpool_limits(1, "blas"):
        return cohort.gram


def _refitted_head(base: BaseModel) -> tuple[TensorSpec, ...]:
    """The head's tensors, if hospitals refit it. Merge methods, lengths and cosines leave them out."""
    return tuple(base.layout.by_name[name] for name in base.head_tensors) if base.recipe.refits_head else ()


@contextmanager
def open_cohort(base: BaseModel, vectors: Sequence[MergeInput]) -> Iterator[Cohort]:
    """The vectors, open for reading, in the order given."""
    if not vectors:
        raise DataVectorError("there are no vectors to merge", remedy="wait until a hospital has sent one")
    head = _refitted_head(base)
    with ExitStack() as files:
        yield Cohort(
            tensors=tuple(spec for spec in base.tuned_layout.tensors if not (is_statistic(spec.name) or spec in head)),
            sources=tuple(files.enter_context(open_vector(each.path, base)) for each in vectors),
            samples=tuple(each.samples for each in vectors),
            keys=tuple(each.digest for each in vectors),
        )
