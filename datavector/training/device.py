"""Selection of the device (the CPU, or the machine's accelerator), and readable errors for its faults.

Any accelerator is called a GPU here. Only NVIDIA's and AMD's, which torch both calls "cuda", train several at a time.
"""

import gc
import logging
import os
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

import torch
from torch import nn

from datavector.errors import DataVectorError, GpuBusy, UsageError
from datavector.training.settings import DeviceName, TrainSettings
from datavector.utils import nvidia_driver

logger = logging.getLogger(__name__)

CPU = torch.device("cpu")
GPU_REQUIREMENTS = (
    "an NVIDIA GPU from 2018 or later (Turing) with driver 580 or newer and the default build; or, only for a GPU "
    "before Blackwell (RTX 50), PyTorch's cu126 build, as in an image built with TORCH_BACKEND=cu126"
)
DRIVER_REMEDY = f"check the driver with `nvidia-smi`, and use {GPU_REQUIREMENTS}"
IDLE_MEMORY_SHARE = 0.8  # With more of its memory free, no other program is using a GPU.
MIN_BATCH_SIZE_PER_GPU = 16  # With fewer images per step, the GPUs would mostly wait for each other.
# Regular expressions for errors of torch and its backends, each with the type, message and remedy that replace it.
DEVICE_ERRORS = {
    r"shared memory.*No space left": (
        DataVectorError,
        "training needs more shared memory than /dev/shm has",
        "give the container more: `docker run --shm-size 1g`, or sharedMemory in the chart's values",
    ),
    r"CUDNN_STATUS_SUBLIBRARY_(VERSION_MISMATCH|LOADING_FAILED)": (
        DataVectorError,
        "PyTorch's cuDNN cannot load its libraries, or has loaded those of another cuDNN on this machine",
        "take the system's cuDNN out of LD_LIBRARY_PATH or uninstall it, or run the agent's container image",
    ),
    r"out of memory|(CUBLAS|CUDNN)_STATUS_\w*ALLOC\w*_FAILED": (
        GpuBusy,
        "the GPU is out of memory",
        "if no other program is using it, lower training.batch_size",
    ),
    r"(CUBLAS|CUDNN)_STATUS_NOT_INITIALIZED|CUDNN_STATUS_INTERNAL_ERROR|unable to find an engine": (
        GpuBusy,
        "cuBLAS or cuDNN cannot start, as happens on a nearly full GPU",
        "if `nvidia-smi` shows free memory, check the driver and the installation of PyTorch",
    ),
    r"busy or unavailable": (
        GpuBusy,
        "another process holds the GPU",
        "if that lasts, stop that process, or take the GPU out of exclusive compute mode",
    ),
    r"no kernel image": (
        DataVectorError,
        "this build of PyTorch has no kernels for the GPU",
        f"use {GPU_REQUIREMENTS}; or set training.device = 'cpu'",
    ),
}


@contextmanager
def translate_device_errors() -> Iterator[None]:
    """Re-raise the `RuntimeError`s that match `DEVICE_ERRORS` as a `DataVectorError` with a remedy."""
    try:
        yield
    except RuntimeError as error:
        for pattern, (error_type, message, remedy) in DEVICE_ERRORS.items():
            if re.search(pattern, str(error), re.DOTALL):
                raise error_type(message, remedy=remedy) from error
        raise


def is_out_of_host_memory(error: BaseException) -> bool:
    """Whether an allocation on the CPU has failed, which torch reports as a plain RuntimeError."""
    return "can't allocate memory" in str(error)


def choose_device(setting: DeviceName) -> torch.device:
    """Resolve the setting `training.device`. With "auto", a GPU that torch cannot use means the CPU, and a warning.

    Raises:
        UsageError: The setting names a kind of GPU, and none of that kind is usable.
    """
    if setting == "cpu":
        return CPU
    problem = find_gpu_problem()
    gpu = None if problem else torch.accelerator.current_accelerator(check_available=True)
    if setting == "auto":
        if problem:
            _warn_about_fallback(problem)
        is_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") == ""  # torch has no such switch for Apple's GPU
        return gpu if gpu and not is_hidden else CPU
    if problem:
        raise UsageError(f"training.device is {setting}, but {problem}", remedy=_gpu_remedy())
    if gpu is None or gpu.type != setting:
        missing = "GPU"
        remedy = "give the container a GPU (docker run --gpus all; with Helm gpu.count and gpu.runtimeClassName)"
        if setting == "mps":
            missing = "Apple GPU"
            remedy = "use a Mac with Apple silicon"
        raise UsageError(
            f"training.device is {setting}, but no {missing} is visible",
            remedy=f"{remedy}, or set training.device = 'auto' (--device auto)",
        )
    return gpu


def _gpu_remedy() -> str:
    if nvidia_driver.find_permission_problem():  # which has its own remedy, and the driver is not at fault
        return "or set training.device = 'cpu'"
    return DRIVER_REMEDY


@cache
def _warn_about_fallback(problem: str) -> None:
    """Cached, so that a process warns once."""
    logger.warning("computing on the CPU, as %s; %s", problem, _gpu_remedy())


@cache
def find_gpu_problem() -> str:
    """Explain why torch cannot use this machine's NVIDIA GPU. Return "" if it can, or if there is none.

    The result is cached because torch reports a driver's error only once per process, as a warning.
    """
    with warnings.catch_warnings(record=True) as caught_warnings:
        warnings.simplefilter("always")
        if torch.cuda.is_available():
            return _find_missing_kernels()
    if problem := nvidia_driver.find_permission_problem():  # whichever error the driver gives for that
        return problem
    for warning in caught_warnings:
        _, is_driver_error, text = str(warning.message).partition("CUDA initialization: ")
        if is_driver_error:
            cause = text.partition(" (Triggered internally")[0].rpartition("? ")[2].partition(". Please")[0]
            return cause.replace("The ", "the ", 1) if cause.startswith("The ") else f"CUDA fails to start ({cause})"
    try:
        has_gpu = nvidia_driver.has_gpu()
    except RuntimeError as error:
        return str(error)
    return f"this build of PyTorch ({torch.__version__}) cannot use CUDA" if has_gpu else ""


def _find_missing_kernels() -> str:
    """Compare the first GPU with the compute capabilities that torch was built for.

    A binary ("sm_86") runs on its major version from its minor version on, and PTX ("compute_86") on any later GPU.
    """
    targets = re.findall(r"(sm|compute)_(\d+)(\d)", " ".join(torch.cuda.get_arch_list()))
    if not targets:  # AMD's have other names.
        return ""
    major, minor = torch.cuda.get_device_capability(0)
    for kind, target_major, target_minor in targets:
        is_new_enough = (major, minor) >= (int(target_major), int(target_minor))
        if is_new_enough and (kind == "compute" or major == int(target_major)):
            return ""
    return f"this build of PyTorch has no kernels for the {torch.cuda.get_device_name(0)}"


@translate_device_errors()
def probe_gpu(device: torch.device) -> None:
    """Run a convolution (cuDNN) and a matrix product (cuBLAS). Their context holds memory until the process exits."""
    images = torch.ones(8, 3, 8, 8, device=device)
    features = nn.functional.conv2d(images, images).flatten(1)
    (features @ features).sum().item()


def list_gpus(device: torch.device) -> list[str]:
    """Return the model name of each GPU of this device's type, by index."""
    if device.type != "cuda":
        return [f"{device.type.upper()} GPU"]
    return [torch.cuda.get_device_name(index) for index in range(torch.accelerator.device_count())]


def find_matching_gpus(device: torch.device) -> list[int]:
    """Return the indices of all GPUs of the same model as GPU 0, which CUDA ranks as the fastest.

    A slower GPU would hold up the others. One of another generation may also use another precision, and averaging its
    gradients with the others' makes training diverge.
    """
    names = list_gpus(device)
    return [index for index, name in enumerate(names) if name == names[0]]


def count_processes(settings: TrainSettings, device: torch.device) -> int:
    """Return the number of data-parallel processes.

    By default, a batch is split only so far that each GPU gets `MIN_BATCH_SIZE_PER_GPU` images or more.
    """
    if device.type == "cpu":
        return settings.processes or 1
    requested = settings.processes or max(1, settings.batch_size // MIN_BATCH_SIZE_PER_GPU)
    return min(requested, len(find_matching_gpus(device)))


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Move a CPU tensor to the device. The copy to a CUDA device is asynchronous."""
    if device.type != "cuda":
        return tensor.to(device)
    return tensor.pin_memory().to(device, non_blocking=True)


def move_model(model: nn.Module, device: torch.device) -> None:
    """Move a model to the device, in the channels-last layout, in which convolutions are about a third faster.

    Other accelerators than CUDA keep the default layout, which all their kernels support.
    """
    model.to(device)
    if device.type in ("cpu", "cuda"):
        model.to(memory_format=torch.channels_last)


def release_gpu_memory() -> None:
    """Empty torch's cache of GPU memory, so that other processes can use the GPU while this one waits."""
    gpu = torch.accelerator.current_accelerator()
    if gpu is not None and not find_gpu_problem() and torch.accelerator.is_available():
        gc.collect()  # The tensors of a failed attempt are in reference cycles.
        torch.get_device_module(gpu).empty_cache()


def are_gpus_idle(settings: TrainSettings) -> bool:
    """Return whether no other program fills the GPUs that training uses. Call `release_gpu_memory` first."""
    device = choose_device(settings.device)
    if device.type == "mps":  # Its memory limit is per process.
        return True
    indices = find_matching_gpus(device)[: count_processes(settings, device)]
    try:
        memory = [torch.accelerator.get_memory_info(index) for index in indices]
    except RuntimeError:  # A full or exclusive GPU rejects even this.
        return False
    return all(free > IDLE_MEMORY_SHARE * total for free, total in memory)
