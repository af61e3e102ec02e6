"""DataVector: asynchronous federated learning for medical image classification."""

import os
from importlib import import_module

from datavector.utils.cpu_memory import available_cores

# Since 1.29 ONNX Runtime tells its makers of every process that loads it, unless this is set before it is imported:
# https://github.com/microsoft/onnxruntime/blob/main/docs/Privacy.md. Only what its ledger lists may leave a hospital.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")

# OpenMP, which torch computes with, reads these variables when it is loaded. Without the first, it starts a thread for
# each core of the machine, whatever the container may use. Without the second, a waiting thread keeps its core busy for
# 300 times as long, even if another program needs that core. Beside other work training is so four times as fast (1.10
# steps a second against 0.29), and alone about a seventh slower (2.00 against 2.32).
os.environ.setdefault("OMP_NUM_THREADS", str(available_cores()))
os.environ.setdefault("GOMP_SPINCOUNT", "1000")


def __getattr__(name: str) -> object:
    if name == "simulate":
        return import_module("datavector.simulation.api").simulate
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
