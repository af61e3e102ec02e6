"""Streaming merge of vector files.

Called by the merge job's `VersionBuilder.merge`, and by `datavector merge`. The arithmetic is in
`datavector.merge.methods`. Next, the job adapts the head (`aggregator.pipeline.release_head`).

Vectors are read in *blocks* (the same slice of each), so memory depends on neither model size nor vector count, except
for methods that need whole tensors.

Floating-point addition is not associative. Vectors are therefore added in the order of their digests: the same set of
vectors always gives the same bytes, in whatever order it is passed.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from threadpoolctl import threadpool_limits

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorSpec
from datavector.artifacts.vector import open_vector
from datavector.artifacts.vector_noise import noise_scales
from datavector.errors import ArtifactError, BaseModelError, DataVectorError
from datavector.merge.registry import ConfiguredMethod, configure_method
from datavector.merge.vector_set import DoubleArray, TensorSource, VectorSet, WholeTensor
from datavector.utils.console import ProgressCallback
from datavector.utils.cpu_memory import thread_map
from datavector.utils.fs import atomic_write, sha256_file, write_at

BLOCKS_PER_TASK = 8  # Consecutive blocks that one thread merges, reusing its buffer.

SliceWriter = Callable[[FloatArray, str, int], None]
"""`write(values, tensor_name, start)` stores values at a flat offset in a tensor. It must be thread-safe."""


@dataclass(frozen=True)
class MergeInput:
    """One hospital's contribution to a merge.

    Attributes:
        path: The vector file.
        digest: "sha256:<hex>" of the file. If it is empty, `merge_vector_files` computes it.
        samples: Number of training images, for methods that weight by dataset size.
    """

    path: Path
    digest: str = ""
    samples: int = 1


class _Task(NamedTuple):
    """The elements `start:end` of a flattened tensor, which one thread merges."""

    tensor: TensorSpec
    start: int
    end: int

    @property
    def num_elements(self) -> int:
        return self.end - self.start


def merge_vector_files(
    base: BaseModelFolder,
    vectors: Sequence[MergeInput],
    method: str,
    parameters: Mapping[str, Any],
    output: Path,
    *,
    participation: float = 1.0,
    progress: ProgressCallback | None = None,
) -> None:
    """Write theta + participation * merge(vectors), where theta are the weights that the hospitals started from.

    The file holds only the trainable tensors. A head that hospitals train is their plain mean, whatever the method and
    the participation. A fixed head is theta's.

    Args:
        vectors: Vectors of `base`. Their order does not affect the output.
        method: Name of a registered merge method.
        parameters: Overrides of the method's default parameters.
        output: Replaced atomically.
        participation: Fraction of all hospitals that these vectors come from. It scales the merged vector.
        progress: Called with the merged and the total number of elements.

    Raises:
        ConfigError: The method or a parameter is invalid.
        ArtifactError: The merged weights overflow float32.
    """
    configured_method = configure_method(method, parameters)
    layout = base.trainable_layout
    sorted_vectors = sorted(map(_with_digest, vectors), key=lambda vector: (vector.digest, vector.samples))
    with (
        open_vector_set(base, sorted_vectors) as vector_set,
        base.open_start_weights() as theta,
        atomic_write(output) as file,
    ):

        def write(values: FloatArray, tensor_name: str, start: int) -> None:
            write_at(file.fileno(), values.data.cast("B"), layout.offsets[tensor_name] + start * FLOAT.itemsize)

        merge_tensors(theta, vector_set, configured_method, write, scale=participation, progress=progress)
        heads = head_vectors(base, vector_set)
        merge_tensors(theta, heads, configure_method("mean", {}), write, scale=0 if base.fixed_tensors else 1)
        write_at(file.fileno(), layout.header, 0)


def merge_tensors(
    theta: TensorSource,
    vectors: VectorSet,
    method: ConfiguredMethod,
    write: SliceWriter,
    *,
    scale: float = 1.0,
    progress: ProgressCallback | None = None,
) -> None:
    """Compute theta + scale * merge(vectors) for `vectors.tensors`, in parallel and independent of the file format."""
    needs_whole_tensors = method.method.whole

    def run_task(task: _Task) -> int:
        if needs_whole_tensors:
            apply_delta(task.tensor, 0, merge(WholeTensor(task.tensor, vectors)).reshape(-1))
        else:
            for block in vectors.blocks(task.tensor, task.start, task.end):
                apply_delta(task.tensor, block.start, merge(block))
        return task.num_elements

    def apply_delta(tensor: TensorSpec, start: int, delta: FloatArray | DoubleArray) -> None:
        weights: FloatArray = np.empty(len(delta), dtype=FLOAT)
        theta.read_slice(weights, tensor.name, start)
        with np.errstate(over="ignore", invalid="ignore"):
            weights += delta if scale == 1 else scale * delta
        if not np.isfinite(weights).all():
            raise ArtifactError(
                f"the merged weights of {tensor.name} overflow",
                remedy="a vector has extremely large values: check the vectors, or use the method mean",
            )
        write(weights, tensor.name, start)

    # The tasks already use all cores, and single-threaded BLAS rounds the same way whatever the core count.
    with threadpool_limits(1, "blas"):
        merge = method.bind(vectors)
        tasks = _plan_tasks(vectors, whole_tensors=needs_whole_tensors)
        total_elements = sum(task.num_elements for task in tasks)
        merged_elements = 0
        for num_elements in thread_map(run_task, tasks):
            merged_elements += num_elements
            if progress:
                progress(merged_elements, total_elements)


def gram_matrix(base: BaseModelFolder, vectors: Sequence[MergeInput]) -> DoubleArray:
    """Compute the vectors' inner products, `(num_vectors, num_vectors)`, over the tensors of `open_vector_set`."""
    with open_vector_set(base, vectors) as vector_set, threadpool_limits(1, "blas"):
        return vector_set.gram


@contextmanager
def open_vector_set(base: BaseModelFolder, vectors: Sequence[MergeInput]) -> Iterator[VectorSet]:
    """Open the vector files in the given order. The set has all trainable tensors but the head's."""
    if base.is_retired:
        raise BaseModelError(
            f"the base model {base.name} is retired, and its vectors cannot be merged",
            remedy="create its successor with `datavector base upgrade`, and train on that",
        )
    if not vectors:
        raise DataVectorError("there are no vectors to merge", remedy="wait until a hospital has uploaded one")
    tensors = [spec for spec in base.trainable_layout.tensors if spec.name not in base.head_tensors]
    with ExitStack() as stack:
        yield VectorSet(
            tensors=tuple(tensors),
            sources=tuple(stack.enter_context(open_vector(vector.path, base)) for vector in vectors),
            sample_counts=tuple(vector.samples for vector in vectors),
            ids=tuple(vector.digest for vector in vectors),
            noise_scales=noise_scales(base),
        )


def head_vectors(base: BaseModelFolder, vectors: VectorSet) -> VectorSet:
    """Return the same vectors, with only the head's tensors."""
    return replace(vectors, tensors=tuple(base.layout.by_name[name] for name in base.head_tensors))


def _with_digest(vector: MergeInput) -> MergeInput:
    if vector.digest:
        return vector
    return replace(vector, digest=f"sha256:{sha256_file(vector.path)}")


def _plan_tasks(vectors: VectorSet, *, whole_tensors: bool) -> list[_Task]:
    """Split the tensors into tasks, longest first, so that no thread starts a long one at the end."""
    tasks = []
    for tensor in vectors.tensors:
        task_length = max(tensor.elements, 1) if whole_tensors else BLOCKS_PER_TASK * vectors.block_length
        for start in range(0, tensor.elements, task_length):
            tasks.append(_Task(tensor, start, min(start + task_length, tensor.elements)))
    return sorted(tasks, key=lambda task: task.num_elements, reverse=True)
