"""Tensors that stay on disk, and so may be larger than the machine's memory."""

import math
import mmap
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import BinaryIO

import numpy as np
import torch
from numpy.typing import NDArray

from datavector.utils.fs import translate_disk_full


def map_tensor(file: BinaryIO, shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    """Map the beginning of a file, which may then be closed or deleted. Writing to the tensor never changes it."""
    size = math.prod(shape) * dtype.itemsize
    if not size:
        return torch.empty(shape, dtype=dtype)
    # Without MAP_NORESERVE, Linux rejects a private, writable mapping that exceeds RAM plus swap.
    mapping = mmap.mmap(file.fileno(), size, flags=mmap.MAP_PRIVATE | mmap.MAP_NORESERVE)
    return torch.frombuffer(mapping, dtype=dtype).view(*shape)


def stack_on_disk(images: Iterable[NDArray[np.uint8]], image_shape: Sequence[int], folder: Path | None) -> torch.Tensor:
    """Stack images in a file without a name, which vanishes with the tensor, even if the process is killed.

    Args:
        folder: on whose disk the file is; None for the system's temporary folder.
    """
    folder = folder or Path(tempfile.gettempdir())
    folder.mkdir(parents=True, exist_ok=True)
    with translate_disk_full(folder), tempfile.TemporaryFile(dir=folder) as file:
        file.writelines(image.tobytes() for image in images)
        file.flush()
        return map_tensor(file, (file.tell() // math.prod(image_shape), *image_shape), torch.uint8)
