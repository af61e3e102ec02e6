"""Replay the training step as a CUDA graph. With 16 images, launching its kernels takes longer than running them.

A replay runs the kernels of the eager step, with the random numbers of the generator's current seed. So both give the
same bits, and a resumed run may take any step eagerly.

Tests: tests/gpu/test_cuda_graph.py.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache

import torch
from torch import nn
from torchvision.models import ResNet

from datavector.backbones.dinov2 import Dinov2
from datavector.backbones.timm_network import TimmClassifier, import_timm
from datavector.training.step import MicroBatch, StepFunction


def is_capturable(model: nn.Module) -> bool:
    """Return whether a network is known to leave nothing to the host.

    Another might draw a random number on the CPU, which a graph would silently repeat in every step.
    """
    if isinstance(model, TimmClassifier):
        timm_models = import_timm().models
        return type(model.backbone) in (timm_models.ResNet, timm_models.VisionTransformer)
    return type(model) in (Dinov2, ResNet)


@contextmanager
def replayed(step: StepFunction) -> Iterator[StepFunction]:
    """Yield a replacement for `step`. It takes single micro-batches of one shape, and the model must not move."""
    stream = _side_stream(torch.cuda.current_device())
    stream.wait_stream(torch.cuda.current_stream())
    graph = torch.cuda.CUDAGraph()
    try:
        with torch.cuda.stream(stream):
            yield _ReplayedStep(step, graph)
    finally:
        torch.cuda.current_stream().wait_stream(stream)
        graph.reset()  # Left to the garbage collector, this could happen during another capture, and break that.


@cache
def _side_stream(device_index: int) -> torch.cuda.Stream:
    """The default stream cannot be captured. There is only one other, as cuBLAS keeps a workspace for each."""
    return torch.cuda.Stream(device_index)  # type: ignore[no-untyped-call]


class _ReplayedStep:
    """Runs the first step eagerly, which creates the optimizer's state and cuDNN's plans, and captures the second."""

    def __init__(self, step: StepFunction, graph: torch.cuda.CUDAGraph) -> None:
        self.step = step
        self.graph = graph
        self.is_warm = False
        self.inputs: Sequence[torch.Tensor] = ()  # The tensors that the graph reads.
        self.replay_began = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]

    def __call__(self, micro_batches: Sequence[MicroBatch], learning_rate: torch.Tensor) -> torch.Tensor:
        if not self.is_warm:
            self.is_warm = True
            return self.step(micro_batches, learning_rate)

        (batch,) = micro_batches
        inputs = (batch.images, batch.augmentation, batch.labels, learning_rate)
        if self.inputs:
            for target, source in zip(self.inputs, inputs, strict=True):
                target.copy_(source)
        else:
            # "thread_local" lets other threads of the process go on using the GPU.
            with torch.cuda.graph(self.graph, stream=torch.cuda.current_stream(), capture_error_mode="thread_local"):
                self.loss = self.step(micro_batches, learning_rate)
            self.inputs = inputs

        # The host stays one step ahead. More would delay a stop, and keep every waiting batch in pinned memory.
        self.replay_began.synchronize()
        self.replay_began.record()
        self.graph.replay()
        return self.loss.clone()
