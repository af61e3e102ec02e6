"""Convert between stored tensors and torch tensors."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from datavector.checkpoints.stored_tensor import DTYPES, StoredTensor
from datavector.errors import ArtifactError

TORCH_DTYPES = {f"torch.{dtype.name}": code for code, dtype in DTYPES.items()}


@dataclass(frozen=True)
class _LoadedTensor(StoredTensor):
    """A tensor that torch has loaded or mapped. `offset` is its address in memory, so tied weights compare equal."""

    strides: tuple[int, ...]
    array: NDArray[Any] = field(compare=False, repr=False)

    def _read_into(self, values: NDArray[Any], start: int) -> None:
        elements = self.array.reshape(-1) if self.array.flags.c_contiguous else self.array.flat  # neither is a copy
        values[:] = elements[start : start + len(values)]


def from_torch(tensor: torch.Tensor, name: str, file: Path) -> StoredTensor:
    """Wrap the tensor `name` of a PyTorch file, without reading its data."""
    dtype = TORCH_DTYPES.get(str(tensor.dtype))
    if dtype is None or tensor.layout != torch.strided or tensor.is_meta:
        raise ArtifactError(
            f"{file}: {name} is not a dense tensor with data of a supported dtype",
            remedy="save the weights unquantised, dense and gathered on one device",
        )
    integers = tensor.detach().view(getattr(torch, f"int{8 * tensor.itemsize}"))  # numpy() does not accept bfloat16
    array = integers.numpy().view(DTYPES[dtype])
    return _LoadedTensor(file, dtype, array.shape, tensor.data_ptr(), array.strides, array)


def to_torch(tensor: StoredTensor) -> torch.Tensor:
    """Read a tensor into CPU memory, in its stored dtype."""
    values = tensor.read()
    dtype = getattr(torch, values.dtype.name)
    if values.size == 0:
        return torch.empty(tensor.shape, dtype=dtype)
    raw_bytes = torch.from_numpy(values.reshape(-1).view(np.uint8))  # from_numpy does not accept bfloat16
    return raw_bytes.view(dtype).reshape(tensor.shape)
