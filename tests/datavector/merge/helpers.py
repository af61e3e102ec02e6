"""Helpers for merge tests: a base model of a few small tensors, random vectors for it, and readers."""

from pathlib import Path

import numpy as np
from hypothesis import strategies as st

from datavector.artifacts.base_model import BaseModelFolder, Input, save_base
from datavector.artifacts.safetensors_io import TensorFile, write_tensors
from datavector.artifacts.training_recipe import Recipe
from datavector.artifacts.vector import write_vector
from datavector.merge import MergeInput, merge_vector_files
from datavector.utils.fs import sha256_file

SHAPES = {
    "bias": (5,),
    "conv.weight": (6, 4, 3, 3),
    "depthwise.weight": (8, 1, 3, 3),
    "empty.weight": (0, 3),
    "head.bias": (3,),
    "head.weight": (3, 20),
    "norm.running_mean": (4,),
    "norm.running_var": (4,),
    "scalar": (),
    "wide.weight": (40, 500),
}
NOISY_SHAPES = {"body.bias": (5000,), "body.weight": (600, 800), "head.bias": (3,), "head.weight": (3, 20)}
SIZE = 4.0  # of a vector of the default training, in units of the learning rate


def float32_values(*values: float) -> st.SearchStrategy[float]:
    """Sample from these values, rounded to float32 as `npst.arrays(np.float32, ...)` requires."""
    return st.sampled_from([float(np.float32(value)) for value in values])


def small_base(folder: Path) -> BaseModelFolder:
    """Write a base model without noise, whose head is trained."""
    rng = np.random.default_rng(1)
    tensors = {name: np.abs(rng.standard_normal(shape)).astype(np.float32) for name, shape in SHAPES.items()}
    return _save(folder, tensors, Recipe(head_rate_factor=6))


def base_with_noise(folder: Path) -> BaseModelFolder:
    """Write a base model whose noise has five times the norm of `honest_deltas`."""
    recipe = Recipe(head_rate_factor=6, noise=0.08)
    weight = 5 * SIZE * recipe.learning_rate / recipe.noise
    return _save(folder, {name: np.full(shape, weight, np.float32) for name, shape in NOISY_SHAPES.items()}, recipe)


def honest_deltas(seed: int, cosine: float = 0.3) -> dict[str, np.ndarray]:
    """Draw the change of a training of `base_with_noise`. Those of different seeds have about this cosine."""
    shared, private = np.random.default_rng(6), np.random.default_rng([7, seed])
    step = SIZE * Recipe().learning_rate
    return {
        name: step * (cosine**0.5 * shared.normal(size=shape) + (1 - cosine) ** 0.5 * private.normal(size=shape))
        for name, shape in NOISY_SHAPES.items()
    }


def noisy_input(path: Path, base: BaseModelFolder, deltas: dict[str, np.ndarray]) -> MergeInput:
    """Write a vector as an agent does, with the base model's noise."""
    with base.open() as start:
        tuned = {name: (start.read(name) + values).astype(np.float32) for name, values in deltas.items()}
    write_vector(path, base, tuned, path.name.encode())
    return MergeInput(path)


def _save(folder: Path, tensors: dict[str, np.ndarray], recipe: Recipe) -> BaseModelFolder:
    return save_base(
        folder,
        name="small",
        architecture="none",
        classes=("a", "b", "c"),
        input=Input(8, (0.5, 0.5, 0.5), (0.5, 0.5, 0.5)),
        head_seed=0,
        pretrained="",
        recipe=recipe,
        tensors=tensors,
        trained=tuple(name for name in tensors if "running" not in name),
    )


def small_input(folder: Path, base: BaseModelFolder, seed: int, scale: float = 0.01) -> MergeInput:
    """Write a random vector: a component that all hospitals share, plus one that depends on `seed`."""
    rng = np.random.default_rng([7, seed])
    shared = np.random.default_rng(6)
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{seed}.vector"
    specs = base.vector_layout.tensors
    taus = [scale * (shared.standard_normal(spec.shape) + rng.standard_normal(spec.shape)) for spec in specs]
    write_tensors(path, base.vector_layout, (tau.astype(np.float32) for tau in taus))
    return MergeInput(path, f"sha256:{sha256_file(path)}", 10 + seed)


def read_tensors(path: Path, layout):
    with TensorFile(path, layout) as file:
        return {spec.name: file.read(spec.name) for spec in layout.tensors}


def read_deltas(vector: MergeInput, base: BaseModelFolder):
    """Read the tensors that merge methods see, in float64: all non-empty ones except the head's."""
    tensors = read_tensors(vector.path, base.vector_layout)
    return {name: values.astype(float) for name, values in tensors.items() if values.size and "head" not in name}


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
