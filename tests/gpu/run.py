"""Run a command, and the agents and training processes that it starts, on a monitored GPU:

    python -m tests.gpu.run T4 demo --output demo-out

The first argument is `real`, or a model of tests/gpu/emulator.py with an optional count, such as `2xL4`. Each process
ends with a line that says where its matrix products ran. The architecture `dinov2_tiny` is available.
"""

import runpy
import sys
from unittest.mock import patch

from torch import distributed

from tests.gpu.emulator import emulated_gpu
from tests.gpu.monitor import GpuMonitor
from tests.harness.forked import WORKER, patch_process

REAL = "real"


def main() -> None:
    hardware, *arguments = sys.argv[1:]
    module = arguments.pop(0) if arguments[0] == WORKER else "datavector"
    program = ["tests.gpu.run", hardware]
    patch_process(program, program)
    sys.argv = [module, *arguments]
    count, _, model = hardware.rpartition("x")
    if hardware != REAL:
        patch.object(distributed, "get_default_backend_for_device", lambda _: "gloo").start()
    with GpuMonitor() if hardware == REAL else emulated_gpu(model, count=int(count or 1)) as gpu:
        try:
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        finally:
            dtypes = ", ".join(sorted(map(str, gpu.dtypes))) or "none"
            print(f"products on the GPU: {dtypes}; on the CPU: {', '.join(gpu.cpu_products) or 'none'}", flush=True)


if __name__ == "__main__":
    main()
