"""The GPU of these tests: the machine's own if it has one, and otherwise an emulated one."""

import os
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import torch

from datavector.training.precision import DTYPES
from datavector.training.settings import Precision
from tests.datavector.training.dinov2 import register_tiny_dinov2
from tests.gpu.emulator import emulated_gpu
from tests.gpu.monitor import GpuMonitor
from tests.gpu.run import REAL

HAS_REAL_GPU = torch.accelerator.is_available()
EMULATED_MODELS = {"float16": "T4", "bfloat16": "L4"}

emulated_only = pytest.mark.skipif(HAS_REAL_GPU, reason="the emulator needs a machine without a GPU")


@dataclass(frozen=True)
class Hardware:
    """A GPU that trains in `dtype`.

    Attributes:
        name: The first argument of tests/gpu/run.py.
        precision: The value of `training.precision` for that. An emulated GPU chooses the type by itself.
    """

    name: str
    dtype: torch.dtype
    precision: Precision


@pytest.fixture(autouse=True)
def _require_gpu_or_cuda_build(monkeypatch: pytest.MonkeyPatch) -> None:
    if not HAS_REAL_GPU and not torch.backends.cuda.is_built():
        stop = pytest.fail if os.environ.get("REQUIRE_GPU_TESTS") else pytest.skip
        stop("needs a GPU, or torch's CUDA build to emulate one: `make clean test TORCH_BACKEND=`")
    register_tiny_dinov2(monkeypatch)


@pytest.fixture(params=EMULATED_MODELS)
def hardware(request: pytest.FixtureRequest) -> Hardware:
    if HAS_REAL_GPU:
        return Hardware(REAL, DTYPES[request.param], request.param)
    return Hardware(EMULATED_MODELS[request.param], DTYPES[request.param], "auto")


@pytest.fixture
def gpu(hardware: Hardware) -> Iterator[GpuMonitor]:
    """Monitors the test, and fails it if nothing ran on the GPU, or if a network ran on the CPU."""
    with GpuMonitor() if HAS_REAL_GPU else emulated_gpu(hardware.name) as monitor:
        yield monitor
    assert monitor.dtypes
    assert not monitor.cpu_products
