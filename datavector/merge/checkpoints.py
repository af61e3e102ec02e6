"""Merges plain checkpoints, without any hospital: a pretrained model and models that were fine-tuned from it.

A model's vector is its difference to the base, computed while the files are read. Files of safetensors
(https://github.com/huggingface/safetensors#format) are read and written in parts, never as a whole. PyTorch files are
first converted to safetensors.
"""

from __future__ import annotations

import json
import os
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
from safetensors import SafetensorError, safe_open

from datavector.artifacts.base_model import DESCRIPTION, BaseModel, is_statistic
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorSpec
from datavector.errors import ArtifactError, UsageError, WrongLayout
from datavector.merge import Chosen, MergeInput, choose, gram_matrix, merge_tensors, merge_vectors
from datavector.merge.apply_vector import write_whole
from datavector.merge.vector_set import Cohort, DoubleArray
from datavector.utils.console import Progress
from datavector.utils.fs import atomic_write, read_at, write_at

PYTORCH = (".pt", ".pth", ".bin")
TYPES = {"F64": np.dtype("<f8"), "F32": FLOAT, "F16": np.dtype("<f2"), "BF16": np.dtype(ml_dtypes.bfloat16)}


class Checkpoint:
    """A safetensors file whose tensors are read as float32, in parts. Several threads may read at once.

    Attributes:
        header: the file's own JSON: type, shape and place of each tensor.
        metadata: names and values in the header's `__metadata__`.
        begin: the byte at which the tensors begin.
        merged: the tensors that are merged: floating-point, and no BatchNorm statistics.
    """

    def __init__(self, path: Path) -> None:
        try:
            with safe_open(path, "np"):  # which checks the whole header
                self.path = path
        except SafetensorError as error:
            raise ArtifactError(
                f"{path} is no safetensors file ({error})", remedy="give a .safetensors, .pt or .pth file"
            ) from error
        self._last = threading.local()
        self._descriptor = os.open(path, os.O_RDONLY)
        self.begin = 8 + int.from_bytes(os.pread(self._descriptor, 8, 0), "little")
        self.header: dict[str, Any] = json.loads(os.pread(self._descriptor, self.begin - 8, 8))
        self.metadata: dict[str, str] = self.header.pop("__metadata__", {})
        self.merged = tuple(
            TensorSpec(name, tuple(entry["shape"]))
            for name, entry in self.header.items()
            if entry["dtype"] in TYPES and not is_statistic(name)
        )

    def place(self, tensor: str, start: int = 0) -> int:
        """The place of a tensor's element `start`, in bytes after `begin`."""
        entry = self.header[tensor]
        return int(entry["data_offsets"][0] + start * TYPES[entry["dtype"]].itemsize)

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        """Fills `values` with the elements of a tensor from `start` on."""
        dtype = TYPES[self.header[tensor]["dtype"]]
        raw = values if dtype == FLOAT else np.empty(len(values), dtype=dtype)
        self.read_bytes(raw.view(np.uint8).data, self.place(tensor, start))
        if raw is not values:
            values[:] = raw

    def remembered(self, tensor: str, start: int, count: int) -> FloatArray:
        """Elements of a tensor from `start` on. A thread that asks again gets the same array: do not change it."""
        wanted = (tensor, start, count)
        if getattr(self._last, "wanted", None) != wanted:
            self._last.wanted, self._last.values = None, np.empty(count, dtype=FLOAT)
            self.read_slice(self._last.values, tensor, start)
            self._last.wanted = wanted
        values: FloatArray = self._last.values
        return values

    def read_bytes(self, target: memoryview, offset: int) -> None:
        if not read_at(self._descriptor, target, self.begin + offset):
            raise ArtifactError(f"{self.path} ends too early", remedy="it changed while it was read: try again")

    def close(self) -> None:
        os.close(self._descriptor)


@dataclass(frozen=True)
class Change:
    """The vector of a fine-tuned checkpoint: its difference to the base."""

    tuned: Checkpoint
    base: Checkpoint

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        """Fills `values` with the differences of a tensor from `start` on."""
        self.tuned.read_slice(values, tensor, start)
        values -= self.base.remembered(tensor, start, len(values))


def merge_files(
    base: Path,
    models: Sequence[Path],
    method: str,
    parameters: Mapping[str, float],
    output: Path,
    *,
    samples: Sequence[int] = (),
    progress: Progress | None = None,
) -> bool:
    """Merges data vectors with their base model, or fine-tuned checkpoints with the one that they came from.

    The output has the base's tensors and types. Whole numbers and BatchNorm statistics are not merged: they are the
    base's. Models may be listed in any order: the output's bytes are the same.

    Args:
        base: a base model's folder, or a checkpoint (.safetensors, .pt, .pth).
        models: data vectors of that base model, or checkpoints of the same tensors.
        samples: number of training images of each model, for methods that weigh.
    Returns:
        True if the model has BatchNorm statistics, which are left as they were.
    """
    if samples and len(samples) != len(models):
        raise UsageError(f"{len(samples)} samples for {len(models)} models", remedy="give one --samples for each model")
    # Sorted by name. Sorting by digest, as `merge_vectors` does, would read every file once more.
    inputs = sorted(zip(models, samples or [1] * len(models), strict=True))
    if (base / DESCRIPTION).is_file():
        loaded = BaseModel.load(base)
        vectors = [MergeInput(path, samples=count) for path, count in inputs]
        merge_vectors(loaded, vectors, method, parameters, output, progress=progress)
        if loaded.trained:
            write_whole(output, loaded, output)
        return bool(loaded.batchnorm_layers)
    chosen = choose(method, parameters)
    metadata = {"method": method, "parameters": json.dumps(dict(chosen.parameters)), "base": base.name}
    metadata["models"] = json.dumps(sorted(path.name for path in models))
    with _opened(base, [path for path, _ in inputs], [count for _, count in inputs]) as (pretrained, cohort):
        _write_merged(output, pretrained, cohort, chosen, metadata, progress)
        return any(map(is_statistic, pretrained.header))


def compare_files(base: Path, models: Sequence[Path]) -> DoubleArray:
    """Inner products of the models' vectors: shape (models, models)."""
    if (base / DESCRIPTION).is_file():
        return gram_matrix(BaseModel.load(base), [MergeInput(path) for path in models])
    with _opened(base, models) as (_, cohort):
        return cohort.gram


def _write_merged(
    output: Path,
    pretrained: Checkpoint,
    cohort: Cohort,
    chosen: Chosen,
    metadata: Mapping[str, str],
    progress: Progress | None,
) -> None:
    metadata = {"format": "pt", **pretrained.metadata, **metadata}  # transformers demands the format
    header = json.dumps({"__metadata__": metadata, **pretrained.header}, separators=(",", ":")).encode()
    header += b" " * (-len(header) % 8)
    begin = 8 + len(header)
    with atomic_write(output) as file:
        write_at(file.fileno(), len(header).to_bytes(8, "little") + header, 0)

        def write(values: FloatArray, tensor: str, start: int) -> None:
            dtype = pretrained.header[tensor]["dtype"]
            with np.errstate(over="ignore"):
                stored = values.astype(TYPES[dtype], copy=False)
            if not np.isfinite(stored).all():
                raise ArtifactError(
                    f"the merged weights of {tensor} overflow {dtype}",
                    remedy="give a base and models of float32, or use the mean",
                )
            write_at(file.fileno(), stored.view(np.uint8).data, begin + pretrained.place(tensor, start))

        merge_tensors(pretrained, cohort, chosen, write, progress=progress)
        for name in pretrained.header.keys() - {spec.name for spec in pretrained.merged}:
            first, end = pretrained.header[name]["data_offsets"]
            raw = bytearray(end - first)
            pretrained.read_bytes(memoryview(raw), first)
            write_at(file.fileno(), raw, begin + first)


@contextmanager
def _opened(base: Path, models: Sequence[Path], samples: Sequence[int] = ()) -> Iterator[tuple[Checkpoint, Cohort]]:
    with ExitStack() as files:
        pretrained = _open(base, files)
        tuned = [_open(path, files) for path in models]
        for each in tuned:
            _require_same(pretrained, each)
        changes = tuple(Change(each, pretrained) for each in tuned)
        yield pretrained, Cohort(pretrained.merged, changes, tuple(samples), tuple(map(str, range(len(tuned)))))


def _open(path: Path, files: ExitStack) -> Checkpoint:
    if path.suffix in PYTORCH:
        path = _converted(path, files)
    checkpoint = Checkpoint(path)
    files.callback(checkpoint.close)
    return checkpoint


def _converted(path: Path, files: ExitStack) -> Path:
    """Converts a PyTorch file to a temporary safetensors file, which is removed when `files` is closed."""
    import torch
    from safetensors.torch import save_file

    try:
        state: Any = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    except FileNotFoundError:
        raise
    except Exception as error:  # its unpickler raises nearly anything
        reason = str(error).splitlines()[0][:200] if str(error) else type(error).__name__
        raise ArtifactError(f"{path} is no PyTorch state dict ({reason})", remedy="save model.state_dict()") from error
    state = state.get("state_dict", state) if isinstance(state, dict) else state
    if not isinstance(state, dict) or not all(isinstance(each, torch.Tensor) for each in state.values()):
        raise ArtifactError(f"{path} is no PyTorch state dict", remedy="save model.state_dict()")
    folder = Path(files.enter_context(tempfile.TemporaryDirectory(prefix="datavector-")))
    target = folder / f"{path.stem}.safetensors"
    save_file({name: tensor.contiguous().clone() for name, tensor in state.items()}, target)
    return target


def _require_same(base: Checkpoint, tuned: Checkpoint) -> None:
    wanted = {spec.name: spec.shape for spec in base.merged}
    found = {spec.name: spec.shape for spec in tuned.merged}
    odd = sorted(name for name in wanted.keys() | found.keys() if wanted.get(name) != found.get(name))
    if odd:
        raise WrongLayout(
            f"{tuned.path.name} differs from the base in {len(odd)} tensors, first {odd[0]} "
            f"({found.get(odd[0], 'absent')}, the base's is {wanted.get(odd[0], 'absent')})",
            remedy="give models that were fine-tuned from this base",
        )
