"""Selection of the device (the CPU, or identical GPUs) and its precision, and readable errors for GPU faults."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

import torch

from datavector.artifacts.base_model import BaseModel
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.errors import DataVectorError, UsageError
from datavector.training.settings import TrainSettings

GPU_REQUIREMENTS = (
    "an NVIDIA GPU from 2018 or later (Turing) and driver 580 or newer, or an image built with TORCH_BACKEND=cu126"
)
MIN_BATCH_SIZE_PER_GPU = 16  # With fewer images per step, the GPUs would mostly wait for each other.
# Regular expressions for errors of torch and CUDA, each with the message and the remedy that replace it.
DEVICE_ERRORS = {
    r"shared memory.*No space left": (
        "training needs more shared memory than /dev/shm has",
        "give the container more: `docker run --shm-size 1g`, or sharedMemory in the chart's values",
    ),
    r"CUDA out of memory": (
        "the GPU is out of memory",
        "check with `nvidia-smi` whether another program is using it, or lower training.batch_size",
    ),
    r"no kernel image": (
        "this GPU is too old for this build of DataVector",
        f"use {GPU_REQUIREMENTS}; or set training.device = 'cpu'",
    ),
    r"busy or unavailable": (
        "another process holds the GPU",
        "stop that process, or take the GPU out of exclusive compute mode",
    ),
}


@contextmanager
def translate_device_errors() -> Iterator[None]:
    """Re-raise the `RuntimeError`s that match `DEVICE_ERRORS` as a `DataVectorError` with a remedy."""
    try:
        yield
    except RuntimeError as error:
        for pattern, (message, remedy) in DEVICE_ERRORS.items():
            if re.search(pattern, str(error), re.DOTALL):
                raise DataVectorError(message, remedy=remedy) from error
        raise


@cache
def detect_outdated_driver() -> str:
    """Return torch's warning that the NVIDIA driver is too old, or "" if there is no such warning.

    The result is cached because torch warns only once per process.
    """
    with warnings.catch_warnings(record=True) as caught_warnings:
        warnings.simplefilter("always")
        if torch.cuda.is_available():
            return ""
    for warning in caught_warnings:
        match = re.search(r"[^.:]*driver[^.]*too old[^.]*", str(warning.message))
        if match:
            return match[0].strip().replace("The ", "the ", 1)
    return ""


def choose_device(setting: str) -> torch.device:
    """Resolve the setting "auto", "cpu" or "cuda" to a device.

    Raises:
        UsageError: The setting is "cuda", but no GPU is usable.
    """
    driver_problem = detect_outdated_driver()
    if setting == "cpu" or (setting == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")
    if driver_problem:
        raise UsageError(f"training.device is cuda, but {driver_problem}", remedy=f"use {GPU_REQUIREMENTS}")
    if not torch.cuda.is_available():
        raise UsageError(
            "training.device is cuda, but no GPU is visible",
            remedy="give the container a GPU (docker run --gpus all; with Helm gpu.count), "
            "or set training.device = 'auto'",
        )
    return torch.device("cuda")


@translate_device_errors()
def probe_gpu() -> None:
    """Run a tiny kernel on the first GPU. The CUDA context that this creates holds memory until the process exits.

    Raises:
        DataVectorError: The GPU is too old, busy or out of memory.
    """
    (torch.ones(1, device="cuda") + 1).item()


def find_matching_gpus() -> list[int]:
    """Return the indices of all GPUs of the same model as GPU 0, which CUDA ranks as the fastest.

    A slower GPU would hold up the others. One of another generation may also use another precision, and averaging its
    gradients with the others' makes training diverge.
    """
    names = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
    return [index for index, name in enumerate(names) if name == names[0]]


def count_processes(settings: TrainSettings, device: torch.device) -> int:
    """Return the number of data-parallel processes.

    By default, a batch is split only so far that each GPU gets `MIN_BATCH_SIZE_PER_GPU` images or more.
    """
    if device.type == "cpu":
        return settings.processes or 1
    requested = settings.processes or max(1, settings.batch_size // MIN_BATCH_SIZE_PER_GPU)
    return min(requested, len(find_matching_gpus()))


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Move a CPU tensor to the device. The copy to a GPU is asynchronous."""
    if device.type != "cuda":
        return tensor
    return tensor.pin_memory().to(device, non_blocking=True)


def release_gpu_memory() -> None:
    """Empty torch's CUDA memory cache, so that other processes can use the GPU while this one waits."""
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.empty_cache()


def autocast_dtype(device: torch.device) -> torch.dtype:
    """Return the floating-point type in which the device runs any network: a GPU's fastest, or float32 on a CPU."""
    if device.type != "cuda":
        return torch.float32
    # GPUs before Ampere only emulate bfloat16, which is slow.
    return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float16


def training_dtype(device: torch.device, base: BaseModel) -> torch.dtype:
    """Return the floating-point type in which the device trains `base`.

    A CPU with bfloat16 instructions uses them for full fine-tuning of DINOv2. Other base models stay in float32 there,
    so that those of earlier versions give the same vectors as before.
    """
    is_full_dinov2 = base.architecture in DINOV2_CONFIGS and base.recipe.is_full_fine_tuning
    if device.type == "cpu" and is_full_dinov2 and torch.cpu.get_capabilities().get("avx512_bf16"):
        return torch.bfloat16
    return autocast_dtype(device)


def autocast(device: torch.device, dtype: torch.dtype) -> torch.autocast:
    """Return a mixed-precision context, which is disabled for float32."""
    return torch.autocast(device.type, dtype, enabled=dtype is not torch.float32)
