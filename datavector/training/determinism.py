"""Reproducible kernels and random numbers, without a lasting change to the caller's process-wide torch settings."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
import torch.utils.deterministic
from torch import nn
from torchvision.models import VisionTransformer


@contextmanager
def deterministic_kernels(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Make CUDA kernels deterministic within the block, and keep float32 products from rounding to TF32.

    Fused attention is deterministic only in strict mode, where non-deterministic operators raise. Vision transformers
    use no such operator. Some other architectures do, so they run with `warn_only=True`.
    """
    if device.type != "cuda":
        yield
        return
    was_enabled = torch.are_deterministic_algorithms_enabled()
    was_warn_only = torch.is_deterministic_algorithms_warn_only_enabled()
    torch.use_deterministic_algorithms(True, warn_only=not isinstance(model, VisionTransformer))
    try:
        with (
            _override(torch.backends.cudnn, "benchmark", False),
            _override(torch.backends.cudnn.conv, "fp32_precision", "ieee"),  # type: ignore[attr-defined]
            _override(torch.backends.cuda.matmul, "fp32_precision", "ieee"),
            _override(torch.utils.deterministic, "fill_uninitialized_memory", False),  # Spares a kernel per tensor.
        ):
            yield
    finally:
        torch.use_deterministic_algorithms(was_enabled, warn_only=was_warn_only)


def forked_generators(device: torch.device) -> AbstractContextManager[None]:
    """Return a context that restores the random state of the CPU and of `device` at its end."""
    gpus = [] if device.type == "cpu" else [device]
    context: AbstractContextManager[None] = torch.random.fork_rng(gpus, device_type=device.type)
    return context


def seed_generators(seed: int, device: torch.device) -> None:
    """Seed the generators of the CPU and of `device`. `torch.manual_seed` would seed those of all other GPUs too."""
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        torch.get_device_module(device).manual_seed(seed)


@contextmanager
def _override(owner: object, name: str, value: Any) -> Iterator[None]:
    previous = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, previous)
