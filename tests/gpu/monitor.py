"""Observes the operators that run on a GPU, real or emulated, and injects faults into them."""

import sys
from collections import Counter
from pathlib import Path

import torch
from torch.utils._python_dispatch import TorchDispatchMode

PRODUCTS = {"addmm", "bmm", "conv2d", "convolution", "linear", "matmul", "mm"}
COPIES = {"_to_copy", "copy_"}
INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}
READ_BACK = {"_local_scalar_dense", "_unique2", "bincount", "equal", "masked_select", "nonzero", "unique_dim"}
TRAINING_MODULES = (
    "datavector.training.",
    "datavector.base_creation.create_and_warm_start",
    "datavector.base_creation.warm_start",
)
# They describe a network, which must not depend on the hardware.
CPU_ONLY_FUNCTIONS = ("compute_probe_features", "measure_noise_level", "write_graph", "TimmClassifier.__init__")
OUT_OF_MEMORY = "CUDA out of memory. Tried to allocate 20.00 MiB. GPU 0 has a total capacity of 14.58 GiB"


class GpuMonitor(TorchDispatchMode):
    """Within its block, records what computes where.

    Attributes:
        dtypes: The number of matrix products and convolutions on the GPU, by type.
        cpu_products: Those that TRAINING_MODULES ran on the CPU instead, by "file:line".
        syncs: Operations that made the host wait for the GPU, by "file:line".
        failures: How many of the next matrix products on the GPU run out of memory.
    """

    def __init__(self) -> None:
        super().__init__()
        self.dtypes: Counter[torch.dtype] = Counter()
        self.cpu_products: Counter[str] = Counter()
        self.syncs: Counter[str] = Counter()
        self.failures = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        if not any(map(is_on_gpu, leaves((*args, *kwargs.values())))):
            if name in PRODUCTS and (caller := _training_caller()):
                self.cpu_products[caller] += 1
            return func(*args, **kwargs)
        if name in PRODUCTS:
            if self.failures:
                self.failures -= 1
                raise torch.OutOfMemoryError(OUT_OF_MEMORY)
            self.dtypes[args[0].dtype] += 1
        if _synchronizes(name, args, kwargs):
            self.syncs[_training_caller()] += 1
        return self.compute(func, args, kwargs)

    def compute(self, func, args, kwargs):
        """Run an operator that involves the GPU."""
        return func(*args, **kwargs)


def leaves(values) -> list:
    """Flatten an operator's arguments or results. torch's `tree_leaves` would double the time of these tests."""
    if not isinstance(values, list | tuple):
        return [values]
    return [leaf for value in values for leaf in (value if isinstance(value, list | tuple) else (value,))]


def is_on_gpu(value: object) -> bool:
    """Return whether the value is a GPU, or a tensor on one."""
    device = value.device if isinstance(value, torch.Tensor) else value
    return isinstance(device, torch.device) and device.type not in ("cpu", "meta")


def _synchronizes(name: str, args, kwargs) -> bool:
    if name == "_to_copy":
        return is_on_gpu(args[0]) != is_on_gpu(kwargs.get("device", args[0])) and not kwargs.get("non_blocking")
    if name == "copy_":
        return is_on_gpu(args[0]) != is_on_gpu(args[1]) and not any(args[2:])
    if name in INDEXING:  # A mask has to be counted, and indices on the CPU have to be copied.
        return any(index is not None and (index.dtype is torch.bool or not is_on_gpu(index)) for index in args[1])
    return name in READ_BACK or (name == "repeat_interleave" and kwargs.get("output_size") is None)


def _training_caller() -> str:
    """Return "file:line" of the innermost caller in TRAINING_MODULES; "" within CPU_ONLY_FUNCTIONS."""
    frame = sys._getframe()
    while frame and frame.f_code.co_qualname not in CPU_ONLY_FUNCTIONS:
        if frame.f_globals.get("__name__", "").startswith(TRAINING_MODULES):
            return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
        frame = frame.f_back
    return ""
