"""Whether a GPU computes a model correctly. An open session says little, because opening launches no kernel.

Tests: tests/datavector/release/graph/test_onnx_session.py.
"""

import re
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from datavector.errors import ReleaseError
from datavector.release.graph.parity_probes import Parity

# ONNX Runtime has no error code for a lack of memory. These are the words of its allocators, and of C++, CUDA, cuBLAS
# and cuDNN. It words cuBLAS's errors with `cublasGetStatusString`; older builds give the status's name.
ALLOCATION_FAILURE = re.compile(
    "failed to allocate|smaller than requested|bad_alloc|out of memory|MemoryAllocation|alloc(ation)?[ _]fail", re.I
)
# cuBLAS and cuDNN cannot create their handles on a nearly full GPU, and another process may hold a GPU exclusively.
CONTENTION = re.compile(
    r"library was not initialized|_STATUS_NOT_INITIALIZED|CUDNN_STATUS_INTERNAL_ERROR\b|busy or unavailable"
)
MAX_CONTENTION_SECONDS = 600  # a broken CUDA context gives the same errors, but for good


class GpuFailed(ReleaseError):
    """A required GPU cannot load a model that the CPU can. Only a new process may be able to use that GPU again."""


class Contention:
    """Times the CONTENTION errors since a GPU's last success."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._last_error_at: float | None = None

    def record(self, error: Exception) -> bool:
        """Note an error for which `is_gpu_full` holds, and return whether the GPU now counts as failed."""
        if is_allocation_failure(error):
            return False
        now = time.monotonic()
        if self._last_error_at is not None:  # the GPU may have been free during a long pause, so that counts in part
            self._seconds += min(now - self._last_error_at, MAX_CONTENTION_SECONDS / 2)
        self._last_error_at = now
        return self._seconds >= MAX_CONTENTION_SECONDS


def is_allocation_failure(error: Exception) -> bool:
    """Whether memory was lacking, on the host or on the GPU."""
    return isinstance(error, MemoryError) or bool(ALLOCATION_FAILURE.search(str(error)))


def is_gpu_full(error: Exception) -> bool:
    """Whether waiting may cure an error of the GPU. Other errors can leave a CUDA context unusable."""
    return is_allocation_failure(error) or bool(CONTENTION.search(str(error)))


def compare_outputs(on_cpu: Sequence[NDArray[Any]], on_gpu: Sequence[NDArray[Any]]) -> Parity:
    """Compare the outputs of two devices, array by array.

    A single image has no spread from which to take a tolerance. So the spread counts as 1, and values beyond 1, whose
    rounding errors are larger, are compared relatively.
    """
    differences = [
        np.max(np.abs(actual - expected) / np.maximum(1, np.abs(expected)))
        for expected, actual in zip(on_cpu, on_gpu, strict=True)
    ]
    return Parity(float(np.max(differences)), logit_spread=1.0)


def require_parity(parity: Parity) -> None:
    """Raise ReleaseError unless rounding explains the difference."""
    if not (parity.spread_ok and parity.difference_ok):
        raise ReleaseError(
            f"its results differ from the CPU's by {parity.max_abs_difference:.2g}, "
            f"and rounding explains {parity.allowed:.2g}",
            remedy="try another driver or GPU; see docs/serving.md#gpu",
        )
