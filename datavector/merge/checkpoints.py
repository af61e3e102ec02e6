"""Merge checkpoints that were fine-tuned from one pretrained checkpoint, outside of any federation.

The pretrained checkpoint is the *base*. A model's *task vector* is its difference from the base, computed while the
files are read. Safetensors files are read and written in slices, so such models may be larger than memory. Only
PyTorch files need torch.

The same functions also accept the files of a federation: the folder of a base model (with `base.json`), and data
vectors.
"""

import json
import os
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BASE_DESCRIPTION_FILE, BaseModelFolder, is_batchnorm_statistic
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorSpec
from datavector.artifacts.weights_files import write_full_weights
from datavector.checkpoints import StoredTensor, load_checkpoint
from datavector.checkpoints.alignment import Alignment, align
from datavector.checkpoints.output import SafetensorsWriter, in_storage_order, require_not_an_input, safetensors_target
from datavector.errors import ArtifactError, UsageError
from datavector.merge import MergeInput, configure_method, gram_matrix, merge_tensors, merge_vector_files
from datavector.merge.batchnorm import default_method, pool_tensors
from datavector.merge.registry import require_noise_tolerance
from datavector.merge.vector_set import DoubleArray, VectorSet
from datavector.utils.console import ProgressCallback
from datavector.utils.fs import atomic_write, user_path
from datavector.utils.paths import is_file


@dataclass(frozen=True)
class MergeResult:
    """The outcome of `merge_checkpoints`.

    Attributes:
        output: the file that was written.
        method: name of the merge method that was used.
        notes: messages for the user, for example about ignored tensors or a replaced head.
    """

    output: Path
    method: str
    notes: tuple[str, ...]


def merge_checkpoints(
    base: str | Path,
    models: Sequence[str | Path],
    output: str | Path,
    *,
    method: str | None = None,
    parameters: Mapping[str, float] | None = None,
    samples: Sequence[int] = (),
    progress: ProgressCallback | None = None,
) -> MergeResult:
    """Merge fine-tuned checkpoints into the checkpoint that they came from, or data vectors into their base model.

        merge_checkpoints("base.safetensors", ["north.ckpt", "south.ckpt"], "merged.pth", method="ties")

    The output has the base's tensor names and dtypes. Integer tensors are copied from the base, and BatchNorm
    statistics are pooled. If all models replaced the base's head with heads of one shape, the output has the mean of
    those heads. The order of `models` does not affect the output's bytes.

    Args:
        base: a checkpoint (a safetensors or PyTorch file, a shard index or a `save_pretrained` folder, optionally
            followed by `#KEY` to select a state dict), or the folder of a base model.
        models: checkpoints that were fine-tuned from `base`, or data vectors of that base model.
        output: the file to write, atomically. It is a PyTorch state dict if the name ends in .pt, .pth, .bin, .ckpt
            or .pth.tar, and otherwise safetensors. It must not be one of the inputs.
        method: name of the merge method. Default: the one that the base model names; for checkpoints, scaled-sum,
            or mean if training has changed their BatchNorm statistics.
        parameters: the method's parameters, such as {"density": 0.2}.
        samples: number of training images of each model, for weighted methods.
        progress: called with the number of elements merged so far, and their total.

    Raises:
        UsageError: an argument is invalid.
        ArtifactError: an input is missing or damaged, or a model does not match the base.

    Example:
        >>> import torch
        >>> for name in ("base", "north", "south"):
        ...     torch.save(torch.nn.Linear(8, 3).state_dict(), f"{name}.pth")
        >>> datavector.merge_checkpoints("base.pth", ["north.pth", "south.pth"], "merged.safetensors").output.name
        'merged.safetensors'
    """
    base = user_path(base)
    output = user_path(output)
    model_paths = _as_paths(models)
    if samples and len(samples) != len(models):
        raise UsageError(f"{len(samples)} samples for {len(models)} models", remedy="give one --samples for each model")
    # Sorted by path: sorting by digest, as `merge_vector_files` does, would read every file once more.
    inputs = [
        MergeInput(path, samples=count)
        for path, count in sorted(zip(model_paths, samples or [1] * len(models), strict=True))
    ]
    require_not_an_input(output, [base, *model_paths])
    with safetensors_target(output) as target:
        if is_file(base / BASE_DESCRIPTION_FILE):
            result = _merge_data_vectors(BaseModelFolder.load(base), inputs, target, method, parameters or {}, progress)
        else:
            result = _merge_fine_tuned(base, inputs, target, method, parameters or {}, progress)
    return replace(result, output=output)


def checkpoint_gram_matrix(base: str | Path, models: Sequence[str | Path]) -> DoubleArray:
    """Return the inner products of the models' differences from the base, shape (models, models).

    Args:
        base: a checkpoint, or the folder of a base model.
        models: checkpoints that were fine-tuned from `base`, or data vectors of that base model.
    """
    base = user_path(base)
    model_paths = _as_paths(models)
    if is_file(base / BASE_DESCRIPTION_FILE):
        return gram_matrix(BaseModelFolder.load(base), [MergeInput(path) for path in model_paths])
    alignment = align(load_checkpoint(base), [load_checkpoint(path) for path in model_paths])
    return _task_vectors(alignment, _BaseWeights(alignment.merged)).gram


class _BaseWeights:
    """The base checkpoint's tensors as float32. Each thread caches its last slice, which every model subtracts."""

    def __init__(self, tensors: Mapping[str, StoredTensor]) -> None:
        self._tensors = tensors
        self._cache = threading.local()

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        self._tensors[tensor].read_slice(values, start)

    def cached_slice(self, tensor: str, start: int, length: int) -> FloatArray:
        """Return `length` elements of a tensor from index `start` on. The caller must not modify them."""
        key = (tensor, start, length)
        if getattr(self._cache, "key", None) != key:
            values: FloatArray = np.empty(length, dtype=FLOAT)
            self.read_slice(values, tensor, start)
            self._cache.values = values
            self._cache.key = key
        cached: FloatArray = self._cache.values
        return cached


@dataclass(frozen=True)
class _TaskVector:
    """The difference between a fine-tuned checkpoint and its base."""

    fine_tuned: Mapping[str, StoredTensor]
    base: _BaseWeights

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        self.fine_tuned[tensor].read_slice(values, start)
        values -= self.base.cached_slice(tensor, start, len(values))


def _as_paths(models: Sequence[str | Path]) -> list[Path]:
    if isinstance(models, str | os.PathLike) or not models:
        raise UsageError(f"models is {models!r}", remedy="give a list of at least one path")
    return [user_path(model) for model in models]


def _task_vectors(alignment: Alignment, base: _BaseWeights, samples: Sequence[int] = ()) -> VectorSet:
    specs = tuple(TensorSpec(name, tensor.shape) for name, tensor in in_storage_order(alignment.merged).items())
    vectors = tuple(_TaskVector(model, base) for model in alignment.models)
    keys = tuple(str(index) for index in range(len(vectors)))
    return VectorSet(specs, vectors, tuple(samples), keys)


def _merge_data_vectors(
    base: BaseModelFolder,
    vectors: Sequence[MergeInput],
    output: Path,
    method: str | None,
    parameters: Mapping[str, float],
    progress: ProgressCallback | None,
) -> MergeResult:
    method = method or base.recipe.method
    require_noise_tolerance(method, base.recipe.noise)
    merge_vector_files(base, vectors, method, parameters, output, progress=progress)
    write_full_weights(output, base, output)
    return MergeResult(output, method, notes=())


def _merge_fine_tuned(
    base_path: Path,
    models: Sequence[MergeInput],
    output: Path,
    method: str | None,
    parameters: Mapping[str, float],
    progress: ProgressCallback | None,
) -> MergeResult:
    base = load_checkpoint(base_path)
    alignment = align(base, [load_checkpoint(model.path) for model in models])
    to_pool = [{name: model[name].read().astype(FLOAT) for name in alignment.pooled} for model in alignment.models]
    statistics = {name: tensor.read() for name, tensor in alignment.pooled.items() if is_batchnorm_statistic(name)}
    deltas = (model[name] - start.astype(FLOAT) for model in to_pool for name, start in statistics.items())
    method = method or default_method(deltas)
    configured_method = configure_method(method, parameters)
    metadata = {
        "format": "pt",  # transformers requires it
        **base.metadata,
        "method": method,
        "parameters": json.dumps(dict(configured_method.parameters)),
        "base": base_path.name,
        "models": json.dumps(sorted(model.path.name for model in models)),
    }
    tied_tensors = {name: base.tensors[name] for name in alignment.tied}
    templates = {**alignment.merged, **tied_tensors, **alignment.copied, **alignment.pooled}
    base_weights = _BaseWeights(alignment.merged)
    vectors = _task_vectors(alignment, base_weights, [model.samples for model in models])

    with atomic_write(output) as file:
        writer = SafetensorsWriter(file, templates, metadata)

        def write_merged(values: FloatArray, tensor: str, start: int) -> None:
            writer.write_slice(values, tensor, start)
            for tied_name, merged_name in alignment.tied.items():
                if merged_name == tensor:
                    writer.write_slice(values, tied_name, start)

        try:
            merge_tensors(base_weights, vectors, configured_method, write_merged, progress=progress)
            for name, values in pool_tensors(to_pool).items():
                writer.write_slice(values, name, 0)
        except ArtifactError:  # Looking for the cause only now saves reading every file twice.
            _require_finite(base_path, alignment.merged)
            for model, tensors in zip(models, alignment.models, strict=True):
                _require_finite(model.path, tensors)
            raise
        for name, tensor in alignment.copied.items():
            writer.write_unconverted(tensor.read(), name)
    return MergeResult(output, method, tuple(alignment.notes))


def _require_finite(path: Path, tensors: Mapping[str, StoredTensor]) -> None:
    for name, tensor in tensors.items():
        if not np.isfinite(tensor.read()).all():
            raise ArtifactError(
                f"{path} has NaN or infinity in {name}",
                remedy="its training diverged: use an earlier checkpoint, or leave it out",
            )
