"""The threshold of the out-of-distribution detector in a release's ONNX file: a constant that divides the score.

It is the only part of the file that ever changes. Its four bytes are found without parsing, for which the operator
lacks the memory.

Tests: tests/datavector/release/test_ood_threshold.py.
"""

import hashlib
import mmap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
from onnx import numpy_helper

from datavector.artifacts.safetensors_io import FLOAT
from datavector.release import OOD_SCORE
from datavector.release.ood_threshold import PROVISIONAL
from datavector.utils.fs import atomic_write

THRESHOLD = numpy_helper.from_array(np.array(PROVISIONAL, FLOAT), f"{OOD_SCORE}.threshold")
_BEFORE_VALUE = THRESHOLD.SerializeToString().removesuffix(THRESHOLD.raw_data)


def write_threshold(model: Path, threshold: float) -> None:
    """Replace the file if it has another threshold. Other hard links to it keep theirs."""
    with _with_threshold(model, threshold) as changed:
        if changed:
            with atomic_write(model, size=len(changed)) as file:
                file.write(changed)


def provisional_sha256(model: Path) -> str | None:
    """Return the SHA-256 that the file had with the provisional threshold; None if it still has that one."""
    with _with_threshold(model, PROVISIONAL) as changed:
        return hashlib.sha256(changed).hexdigest() if changed else None


@contextmanager
def _with_threshold(model: Path, threshold: float) -> Iterator[mmap.mmap | None]:
    """Yield the file's content with this threshold; None if that changes nothing, or the file has no threshold."""
    value = np.array(threshold, FLOAT).tobytes()
    if not model.stat().st_size:  # a damaged file, which the caller's digest reveals
        yield None
        return
    with model.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as content:
        position = content.rfind(_BEFORE_VALUE)
        place = slice(position + len(_BEFORE_VALUE), position + len(_BEFORE_VALUE) + len(value))
        is_changed = position >= 0 and place.stop <= len(content) and content[place] != value
        if is_changed:
            content[place] = value
        yield content if is_changed else None
