"""Helpers for merge tests: a base model of a few small tensors, random vectors for it, and readers."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from hypothesis import strategies as st

from datavector.artifacts.base_model import BaseModelFolder, Input, save_base
from datavector.artifacts.safetensors_io import TensorFile, write_tensors
from datavector.artifacts.training_recipe import CNN_RECIPE
from datavector.merge import MergeInput, merge_vector_files
from datavector.utils.fs import sha256_file

SHAPES = {
    "bias": (5,),
    "conv.weight": (6, 4, 3, 3),
    "depthwise.weight": (8, 1, 3, 3),
    "empty.weight": (0, 3),
    "head.weight": (3, 20),
    "norm.running_mean": (4,),
    "norm.running_var": (4,),
    "scalar": (),
    "wide.weight": (40, 500),
}


def float32_values(*values: float) -> st.SearchStrategy[float]:
    """Sample from these values, rounded to float32 as `npst.arrays(np.float32, ...)` requires."""
    return st.sampled_from([float(np.float32(value)) for value in values])


def small_base(folder: Path) -> BaseModelFolder:
    rng = np.random.default_rng(1)
    return save_base(
        folder,
        name="small",
        architecture="none",
        classes=("a", "b", "c"),
        input=Input(8, (0.5, 0.5, 0.5), (0.5, 0.5, 0.5)),
        head_seed=0,
        pretrained="",
        recipe=CNN_RECIPE,
        tensors={name: np.abs(rng.standard_normal(shape)).astype(np.float32) for name, shape in SHAPES.items()},
    )


def small_input(folder: Path, base: BaseModelFolder, seed: int, scale: float = 0.01) -> MergeInput:
    """Write a random vector: a component that all hospitals share, plus one that depends on `seed`."""
    rng = np.random.default_rng([7, seed])
    shared = np.random.default_rng(6)
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{seed}.vector"
    specs = base.layout.tensors
    taus = [scale * (shared.standard_normal(spec.shape) + rng.standard_normal(spec.shape)) for spec in specs]
    write_tensors(path, base.vector_layout, (tau.astype(np.float32) for tau in taus))
    return MergeInput(path, f"sha256:{sha256_file(path)}", 10 + seed)


def read_tensors(path: Path, layout):
    with TensorFile(path, layout) as file:
        return {spec.name: file.read(spec.name) for spec in layout.tensors}


def read_deltas(vector: MergeInput, base: BaseModelFolder):
    """Read the tensors that merge methods see, in float64: all non-empty ones except BatchNorm statistics."""
    tensors = read_tensors(vector.path, base.vector_layout)
    return {name: values.astype(float) for name, values in tensors.items() if values.size and "running" not in name}


def flatten(deltas):
    return np.concatenate([values.reshape(-1) for values in deltas.values()])


def merged_bytes(base: BaseModelFolder, inputs, output: Path, method: str, **parameters) -> bytes:
    merge_vector_files(base, inputs, method, parameters, output)
    return output.read_bytes()


def as_matrix(array):
    """Reshape a weight to (outputs, inputs), or return None if it is not a matrix."""
    if array.ndim < 2 or min(array.shape[:2]) < 2:
        return None
    return array.reshape(array.shape[0], -1)
