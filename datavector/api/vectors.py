"""Task arithmetic on state dicts in memory: compute data vectors, merge them, and add the result to the base weights.

State dicts may hold PyTorch tensors or NumPy arrays. This module never imports torch.
"""

import hashlib
import sys
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from datavector.artifacts.base_model import is_batchnorm_statistic
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorSpec
from datavector.checkpoints.tensor_names import describe_mismatch
from datavector.errors import ArtifactError, UsageError, WrongLayout
from datavector.merge import configure_method, merge_tensors
from datavector.merge.batchnorm import default_method, pool_tensors
from datavector.merge.vector_set import VectorSet

StateDict = Mapping[str, Any]
"""PyTorch tensors or NumPy arrays by name."""

Vector = dict[str, FloatArray]
"""A weight delta: float32 arrays by tensor name."""


def compute_vector(base: StateDict, fine_tuned: StateDict) -> Vector:
    """Compute the data vector (task vector) `fine_tuned - base`, without integer tensors.

    Raises:
        DataVectorError: the state dicts differ in their tensors' names or shapes, or a difference is not finite.

    Example:
        >>> import numpy as np
        >>> datavector.compute_vector({"weight": np.ones(2)}, {"weight": np.array([1.5, 0.0])})["weight"].tolist()
        [0.5, -1.0]
    """
    base_tensors = _float_tensors(base, "base")
    tuned_tensors = _float_tensors(fine_tuned, "fine_tuned")
    _require_same_shapes(base_tensors, tuned_tensors, "fine_tuned does not match base")
    vector = {}
    for name, tensor in base_tensors.items():
        vector[name] = np.asarray(_to_float32(tuned_tensors[name]) - _to_float32(tensor))
    _require_finite(vector, "fine_tuned - base")
    if not any(delta.any() for delta in vector.values()):
        warnings.warn(
            "fine_tuned equals base. A state dict shares memory with its model: copy.deepcopy it before training",
            stacklevel=2,
        )
    return vector


def merge_vectors(
    vectors: Sequence[StateDict],
    *,
    method: str | None = None,
    parameters: Mapping[str, float] | None = None,
    samples: Sequence[int] = (),
) -> Vector:
    """Merge data vectors into one. Their order does not affect the result. BatchNorm statistics are pooled.

    Args:
        vectors: results of `compute_vector` for the same base weights.
        method: name of the merge method. Default: scaled-sum, or mean if the vectors change BatchNorm statistics.
        parameters: the method's parameters, such as {"density": 0.2}.
        samples: number of training images behind each vector, for weighted methods.

    Raises:
        DataVectorError: an argument is invalid, or the vectors differ in their tensors' names or shapes.

    Example:
        >>> import numpy as np
        >>> vectors = [{"weight": np.array([1.0, 0.0])}, {"weight": np.array([0.0, 3.0])}]
        >>> datavector.merge_vectors(vectors, method="mean")["weight"].tolist()
        [0.5, 1.5]
    """
    vector_set, statistics = _to_vector_set(vectors, samples)
    method = method or default_method(delta for deltas in statistics for delta in deltas.values())
    configured_method = configure_method(method, parameters or {})
    merged: Vector = {spec.name: np.empty(spec.shape, dtype=FLOAT) for spec in vector_set.tensors}

    def write(values: FloatArray, tensor: str, start: int) -> None:
        merged[tensor].reshape(-1)[start : start + len(values)] = values

    merge_tensors(_Zeros(), vector_set, configured_method, write)
    return merged | pool_tensors(statistics)


def apply_vector(base: StateDict, vector: StateDict, *, scale: float = 1.0) -> dict[str, Any]:
    """Return the state dict `base + scale * vector`. Its tensors have the types, dtypes and devices of those in `base`.

    Tensors that the vector lacks are those of `base` itself, not copies. BatchNorm statistics describe the training
    images, so they are not scaled: any positive `scale` applies them in full, and any other keeps those of `base`.

    Raises:
        DataVectorError: the vector has a tensor that `base` lacks, or has in another shape, or it makes a variance
            negative.

    Example:
        >>> import numpy as np
        >>> datavector.apply_vector({"weight": np.ones(2)}, {"weight": np.ones(2)}, scale=0.5)["weight"].tolist()
        [1.5, 1.5]
    """
    deltas = _float_tensors(vector, "vector")
    targets = {name: tensor for name, tensor in _float_tensors(base, "base").items() if name in deltas}
    _require_same_shapes(targets, deltas, "vector does not match base")
    state_dict = dict(base)
    for name, tensor in targets.items():
        factor = float(scale > 0) if is_batchnorm_statistic(name) else scale
        values = np.asarray(_to_float32(tensor) + factor * _to_float32(deltas[name]))
        if name.endswith(".running_var") and (values < 0).any():
            raise ArtifactError(
                f"base + vector has a negative variance in {name}",
                remedy="combine vectors with merge_vectors, and apply the result once, to the base that they came from",
            )
        state_dict[name] = tensor.new_tensor(values) if _is_torch_tensor(tensor) else values.astype(tensor.dtype)
        _require_finite({name: _to_float32(state_dict[name])}, "base + scale * vector")
    return state_dict


@dataclass(frozen=True)
class _ArraySource:
    """A vector in memory, as the merge engine reads it. Its arrays are contiguous."""

    arrays: Vector

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        values[:] = self.arrays[tensor].reshape(-1)[start : start + len(values)]

    def digest(self) -> str:
        sha256 = hashlib.sha256()
        for name in sorted(self.arrays):
            sha256.update(self.arrays[name].reshape(-1).data)
        return sha256.hexdigest()


class _Zeros:
    """Start weights of zero, with which the merge engine returns the merged vector itself."""

    def read_slice(self, values: FloatArray, tensor: str, start: int) -> None:  # noqa: ARG002
        values.fill(0)


def _to_vector_set(vectors: Sequence[StateDict], samples: Sequence[int]) -> tuple[VectorSet, list[Vector]]:
    """Validate the vectors, and sort them by their digests, so that rounding does not depend on the given order.

    Returns:
        The weights, and each vector's BatchNorm statistics.
    """
    if isinstance(vectors, Mapping) or not vectors:
        raise UsageError("vectors is not a list of data vectors", remedy="give a list of at least one vector")
    sample_counts = list(samples) or [1] * len(vectors)
    if len(sample_counts) != len(vectors) or not all(count >= 1 for count in sample_counts):
        raise UsageError(
            f"samples is {sample_counts} for {len(vectors)} vectors", remedy="give one positive number for each vector"
        )
    sources: list[_ArraySource] = []
    for index, vector in enumerate(vectors):
        argument = f"vectors[{index}]"
        arrays = {name: _to_float32(tensor) for name, tensor in _float_tensors(vector, argument).items()}
        _require_finite(arrays, argument)
        if sources:
            _require_same_shapes(sources[0].arrays, arrays, f"{argument} does not match vectors[0]")
        sources.append(_ArraySource(arrays))

    digests = [source.digest() for source in sources]
    order = sorted(range(len(sources)), key=lambda index: (digests[index], sample_counts[index]))
    shapes = _shapes(sources[0].arrays)
    statistic_names = list(filter(is_batchnorm_statistic, shapes))
    weights = VectorSet(
        tensors=tuple(TensorSpec(name, shapes[name]) for name in sorted(shapes.keys() - statistic_names)),
        sources=tuple(sources[index] for index in order),
        sample_counts=tuple(sample_counts[index] for index in order),
        ids=tuple(digests[index] for index in order),
    )
    return weights, [{name: sources[index].arrays[name] for name in statistic_names} for index in order]


def _float_tensors(state_dict: StateDict, argument: str) -> StateDict:
    """Return the floating-point tensors. `argument` names the dict in errors."""
    remedy = "give a dictionary of PyTorch tensors or NumPy arrays, such as model.state_dict()"
    if not isinstance(state_dict, Mapping):
        raise UsageError(f"{argument} is a {type(state_dict).__name__}, not a state dict", remedy=remedy)
    tensors = {name: tensor for name, tensor in state_dict.items() if _is_float(tensor)}
    if not tensors:
        raise UsageError(f"{argument} has no floating-point weights", remedy=remedy)
    return tensors


def _require_same_shapes(expected: StateDict, actual: StateDict, problem: str) -> None:
    mismatch = describe_mismatch(_shapes(expected), _shapes(actual))
    if mismatch:
        raise WrongLayout(
            f"{problem}: {mismatch}",
            remedy="use state dicts of the same network; merge_checkpoints also accepts other heads and name prefixes",
        )


def _require_finite(vector: Vector, description: str) -> None:
    for name, values in vector.items():
        if not np.isfinite(values).all():
            raise ArtifactError(f"{description} is NaN or infinite in {name}", remedy="check whether training diverged")


def _shapes(tensors: StateDict) -> dict[str, tuple[int, ...]]:
    return {name: tuple(tensor.shape) for name, tensor in tensors.items()}


def _is_torch_tensor(value: object) -> bool:
    torch = sys.modules.get("torch")  # a caller who has tensors has imported it
    return torch is not None and isinstance(value, torch.Tensor)


def _is_float(value: Any) -> bool:
    if _is_torch_tensor(value):
        return bool(value.is_floating_point())
    return isinstance(value, np.ndarray | np.generic) and (value.dtype.kind == "f" or value.dtype.name == "bfloat16")


def _to_float32(tensor: Any) -> FloatArray:
    """Convert a tensor to a contiguous float32 array, which may share its memory."""
    if _is_torch_tensor(tensor):
        tensor = tensor.detach().cpu().float().numpy()
    return np.asarray(tensor, dtype=FLOAT, order="C")
