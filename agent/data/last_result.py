"""A private cache on disk for one array, which the evaluation of the next release will probably need again."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.utils.fs import atomic_write


def cached_array(folder: Path, inputs: Iterable[NDArray[Any]], compute: Callable[[], FloatArray]) -> FloatArray:
    """Return the array that `folder` holds for these inputs, or compute one, which replaces its `.npy` file."""
    key = hashlib.sha256()
    for values in inputs:
        key.update(np.ascontiguousarray(values).data)
    path = folder / f"{key.hexdigest()}.npy"
    with suppress(OSError, ValueError, EOFError):
        return np.asarray(np.load(path))
    for outdated in folder.glob("*.npy"):
        outdated.unlink()
    result = compute()
    with atomic_write(path, mode=0o600) as file:
        np.save(file, result)
    return result
