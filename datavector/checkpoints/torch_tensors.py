"""Convert stored tensors to torch tensors. This is the only module of the package that imports torch."""

import numpy as np
import torch

from datavector.checkpoints.stored_tensor import StoredTensor


def to_torch(tensor: StoredTensor) -> torch.Tensor:
    """Read a tensor into CPU memory, in its stored dtype."""
    values = tensor.read()
    dtype = getattr(torch, values.dtype.name)
    if values.size == 0:
        return torch.empty(tensor.shape, dtype=dtype)
    raw_bytes = torch.from_numpy(values.reshape(-1).view(np.uint8))  # from_numpy does not accept bfloat16
    return raw_bytes.view(dtype).reshape(tensor.shape)
