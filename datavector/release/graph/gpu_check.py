"""Whether a GPU computes a model correctly. An open session says little, because opening launches no kernel."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from datavector.errors import ReleaseError
from datavector.release.graph.parity_probes import Parity

# ONNX Runtime has no error code for it. These are the words of its arena, of C++, CUDA, cuBLAS and cuDNN.
ALLOCATION_FAILURE = re.compile(
    "Failed to allocate|smaller than requested|bad_alloc|out of memory|ALLOC(ATION)?_FAILED"
)


def is_allocation_failure(error: Exception) -> bool:
    """Whether memory was lacking. Unlike other errors, that leaves a CUDA context usable."""
    return isinstance(error, MemoryError) or bool(ALLOCATION_FAILURE.search(str(error)))


def compare_outputs(on_cpu: Sequence[NDArray[Any]], on_gpu: Sequence[NDArray[Any]]) -> Parity:
    """Compare all outputs for one batch.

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
            remedy="try another driver or GPU; see docs/inference.md#gpu",
        )
