"""Asks NVIDIA's driver for a GPU, so that a framework that finds none can say whether one goes unused."""

from __future__ import annotations

import ctypes
from pathlib import Path

DRIVER_LIBRARY = "libcuda.so.1"
CONTROL_DEVICE = Path("/dev/nvidiactl")  # in every machine or container that was given a GPU
NO_DEVICE = 100  # CUDA_ERROR_NO_DEVICE


def has_gpu() -> bool:
    """Return whether the driver offers this process a GPU.

    Raises:
        RuntimeError: there is a GPU, but its driver cannot be loaded or fails to initialise.
    """
    count = ctypes.c_int()
    try:
        driver = ctypes.CDLL(DRIVER_LIBRARY)
        status = driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))  # both return 0 on success
    except (OSError, AttributeError) as error:
        if CONTROL_DEVICE.exists():
            raise RuntimeError(f"NVIDIA's {DRIVER_LIBRARY} is not in a folder of LD_LIBRARY_PATH") from error
        return False
    if status not in (0, NO_DEVICE):
        raise RuntimeError(f"NVIDIA's driver fails with CUDA error {status}")
    return count.value > 0
