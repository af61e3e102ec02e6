"""DataVector: asynchronous federated learning for medical image classification.

    import datavector

    result = datavector.simulate(["north", "south", "east"])
    datavector.load_release("simulation/release", unsigned=True).classify("image.jpg")

The names in `__all__` are the public API; see docs/python-api.md. Each is imported on first use, so that importing the
package loads neither NumPy nor PyTorch. Type checkers read them from __init__.pyi.
"""

import os
from importlib import import_module

from datavector.errors import DataVectorError
from datavector.utils.cpu_memory import available_cores
from datavector.utils.extras import install_remedy

# Since 1.29, ONNX Runtime sends telemetry from every process that loads it, unless this is set before the import:
# https://github.com/microsoft/onnxruntime/blob/main/docs/Privacy.md. Only what its ledger lists may leave a hospital.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")

# OpenMP, which torch uses, reads these variables when it is loaded. Without the first, it starts a thread for each core
# of the machine, regardless of the container's CPU quota. Without the second, an idle thread spins 300 times as long,
# even if another program needs its core. With it, training is four times as fast next to other work (1.10 steps per
# second against 0.29), and about a seventh slower alone (2.00 against 2.32).
os.environ.setdefault("OMP_NUM_THREADS", str(available_cores()))
os.environ.setdefault("GOMP_SPINCOUNT", "1000")

# The module that defines each lazy name, and the extra that installs its dependencies.
_LAZY_EXPORTS = {
    "ClassificationResult": ("datavector.inference.result_types", ""),
    "Estimate": ("datavector.evaluation.roc", ""),
    "MergeResult": ("datavector.merge.checkpoints", "merge"),
    "Release": ("datavector.api.release", ""),
    "Row": ("datavector_trials.simulation.report.results", "simulate"),
    "SimulationResult": ("datavector_trials.simulation.report.results", "simulate"),
    "apply_vector": ("datavector.api.vectors", "merge"),
    "compute_vector": ("datavector.api.vectors", "merge"),
    "export_release": ("datavector.inference.standalone_onnx", ""),
    "load_release": ("datavector.api.release", ""),
    "merge_checkpoints": ("datavector.merge.checkpoints", "merge"),
    "merge_vectors": ("datavector.api.vectors", "merge"),
    "simulate": ("datavector_trials.simulation.api", "simulate"),
}
__all__ = ["DataVectorError", "__version__", *_LAZY_EXPORTS]  # noqa: F822, PLE0604  `__getattr__` has them


def __getattr__(name: str) -> object:
    if name == "__version__":
        return import_module("importlib.metadata").version("datavector")
    if name not in _LAZY_EXPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module_name, extra = _LAZY_EXPORTS[name]
    try:
        return getattr(import_module(module_name), name)
    except ImportError as error:
        error.add_note(f"datavector.{name} needs more packages; {install_remedy(extra)}")
        raise


def __dir__() -> list[str]:
    return sorted(__all__)
