"""CUDA graphs for tests/gpu/emulator.py.

As on a GPU, a capture changes no tensor and must not wait for the device. A replay repeats the captured operators on
the same memory, with the Python numbers of the capture, and with new random numbers.
"""

from contextlib import contextmanager, nullcontext
from functools import partial
from unittest.mock import Mock

import torch
from torch.utils._python_dispatch import _disable_current_modes

from tests.gpu.monitor import COPIES, is_on_gpu, leaves, synchronizes


class EmulatedGraph:
    """Stands in for `torch.cuda.CUDAGraph`."""

    def __init__(self) -> None:
        self.kernels = []  # Each with its results.
        self.overwritten = []  # The tensors that the capture has changed, each with its earlier values.

    def record(self, kernel, func, args, kwargs):
        """Run an operator's kernel, and note it for the replays."""
        name = func.overloadpacket.__name__
        if synchronizes(name, args, kwargs):
            raise RuntimeError(f"{func}: operation not permitted when stream is capturing")
        if name in COPIES and not all(is_on_gpu(value) for value in args if isinstance(value, torch.Tensor)):
            raise RuntimeError(f"{func}: a replay would read host memory that has been freed")
        if func.is_view:
            return kernel()
        for argument, value in zip(func._schema.arguments, args, strict=False):
            if argument.alias_info and argument.alias_info.is_write:
                self.overwritten += [(tensor.host, tensor.host.clone()) for tensor in leaves(value)]
        results = kernel()
        self.kernels.append((kernel, results))
        return results

    @_disable_current_modes()
    @torch.no_grad()
    def replay(self) -> None:
        for kernel, captured_results in self.kernels:
            for target, result in zip(leaves(captured_results), leaves(kernel()), strict=True):
                if isinstance(target, torch.Tensor) and target is not result:
                    target.copy_(result)

    def reset(self) -> None:
        self.kernels.clear()


@contextmanager
def _capture(gpu, graph: EmulatedGraph, **_):
    random_state = gpu.generator.get_state()
    gpu.capture = graph
    try:
        yield
    finally:
        gpu.capture = None
        gpu.generator.set_state(random_state)
        with torch.no_grad():
            while graph.overwritten:
                tensor, values = graph.overwritten.pop()
                tensor.copy_(values)


def graph_functions(gpu) -> dict[str, object]:
    """Return what torch.cuda must have for graphs. Streams and events do nothing, as every operator ends at once."""
    return {
        "CUDAGraph": EmulatedGraph,
        "graph": partial(_capture, gpu),
        "is_current_stream_capturing": lambda: gpu.capture is not None,
        "stream": nullcontext,
        **dict.fromkeys(("Stream", "current_stream", "Event"), lambda *_, **__: Mock()),
    }
