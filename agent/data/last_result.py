"""A disk cache that keeps only the most recent array, for example a model's outputs for the next evaluation."""

import hashlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.utils.fs import atomic_write
from datavector.utils.paths import glob


def cached_array(folder: Path, inputs: Iterable[NDArray[Any]], compute: Callable[[], FloatArray]) -> FloatArray:
    """Return the array that is cached in `folder` for these `inputs`.

    If there is none, call `compute`, and cache its result in place of the folder's previous array.
    """
    key = hashlib.sha256()
    for values in inputs:
        key.update(np.ascontiguousarray(values).data)
    path = folder / f"{key.hexdigest()}.npy"
    with suppress(OSError, ValueError, EOFError):
        return np.asarray(np.load(path))
    for outdated in glob(folder, "*.npy"):
        outdated.unlink()
    result = compute()
    with atomic_write(path, mode=0o600) as file:
        np.save(file, result)
    return result
