"""The device on which networks run: the CPU, or GPUs of one kind. What is wrong with it is said in words."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

import torch

from datavector.errors import DataVectorError, UsageError
from datavector.training.settings import TrainSettings

NEEDED = (
    "NVIDIA GPUs of 2018 or later (Turing) and driver 580 or newer, or an image that was built with TORCH_BACKEND=cu126"
)
IMAGES_A_CARD = 16
# What torch and CUDA say, as regular expressions, and what it means for people.
FAULTS = {
    r"shared memory.*No space left": (
        "training needs more shared memory than /dev/shm has",
        "give the container more: `docker run --shm-size 1g`, or sharedMemory in the chart's values",
    ),
    r"CUDA out of memory": (
        "the GPU has not enough free memory",
        "see with `nvidia-smi` whether another program uses it, or lower training.batch_size",
    ),
    r"no kernel image": (
        "this GPU is too old for this program",
        f"it needs {NEEDED}; or set training.device = 'cpu'",
    ),
    r"busy or unavailable": (
        "another process holds the GPU",
        "end it, or change the GPU's compute mode, which gives it to a single process",
    ),
}


@contextmanager
def in_words() -> Iterator[None]:
    """Turns torch's errors about the machine into sentences with a remedy."""
    try:
        yield
    except RuntimeError as error:
        for said, (message, remedy) in FAULTS.items():
            if re.search(said, str(error), re.DOTALL):
                raise DataVectorError(message, remedy=remedy) from error
        raise


@cache
def unusable() -> str:
    """The reason why no GPU is seen though there may be one, as torch says it, which it does only once; else ""."""
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        if torch.cuda.is_available():
            return ""
    found = (re.search(r"[^.:]*driver[^.]*too old[^.]*", str(each.message)) for each in said)
    return next((each[0].strip().replace("The ", "the ", 1) for each in found if each), "")


def choose_device(wanted: str) -> torch.device:
    """The device for the setting "auto", "cpu" or "cuda".

    Raises:
        UsageError: there is no GPU, and "cuda" demands one.
    """
    reason = unusable()
    if wanted == "cpu" or (wanted == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")
    if reason:
        raise UsageError(f"training.device is cuda, but {reason}", remedy=f"this program needs {NEEDED}")
    if not torch.cuda.is_available():
        raise UsageError(
            "training.device is cuda, but no GPU is visible",
            remedy="give the container a GPU (docker run --gpus all; with Helm gpu.count), "
            "or set training.device = 'auto'",
        )
    return torch.device("cuda")


@in_words()
def try_card() -> None:
    """Computes something small on the first GPU, which takes some memory there until this process ends.

    Raises:
        DataVectorError: it cannot compute.
    """
    (torch.ones(1, device="cuda") + 1).item()


def find_cards() -> list[int]:
    """The numbers of the GPUs that train together: those like the first one, which CUDA takes to be the fastest.

    Any other would set the pace. One of another generation may also compute in another precision, and averages of its
    gradients and the others' let every training diverge.
    """
    names = [torch.cuda.get_device_name(number) for number in range(torch.cuda.device_count())]
    return [number for number, name in enumerate(names) if name == names[0]]


def count_processes(settings: TrainSettings, device: torch.device) -> int:
    """The number of processes that train together: on GPUs one for each IMAGES_A_CARD images of a step.

    With fewer images each GPU would mostly wait for the others.
    """
    if device.type == "cpu":
        return settings.processes or 1
    return min(settings.processes or max(1, settings.batch_size // IMAGES_A_CARD), len(find_cards()))


def send(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """The tensor on the device. A GPU gets it while the CPU goes on."""
    return tensor.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else tensor


def give_back_memory() -> None:
    """Gives back the memory of GPUs that torch keeps for later, before a long wait: others may need it."""
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.empty_cache()


def precision_of(device: torch.device) -> torch.dtype:
    """The floating-point type in which a device computes fastest."""
    if device.type != "cuda":
        return torch.float32
    # GPUs before Ampere only emulate bfloat16, which is slow.
    return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float16
