"""Asks NVIDIA's driver for a GPU, so that a framework that finds none can say whether one goes unused."""

import ctypes
import errno
import os
from pathlib import Path

from datavector.utils.paths import exists

DRIVER_LIBRARY = "libcuda.so.1"
CONTROL_DEVICE = Path("/dev/nvidiactl")  # in every machine or container that was given a GPU
NO_DEVICE = 100  # CUDA_ERROR_NO_DEVICE


def find_permission_problem() -> str:
    """Explain, with the remedy, why this process may not open the GPU. Return "" if it may, or if there is none."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return ""
    try:
        os.close(os.open(CONTROL_DEVICE, os.O_RDWR))
    except OSError as error:
        if error.errno == errno.EACCES:  # the file's mode: SUSE and Gentoo reserve it for the group `video`
            group = CONTROL_DEVICE.stat().st_gid
            return (
                f"user {os.geteuid()} may not open {CONTROL_DEVICE}: add it to group {group} "
                f"(docker run --group-add {group}; with Helm podSecurityContext.supplementalGroups)"
            )
        if error.errno == errno.EPERM:  # the cgroup's list of devices, which `systemctl daemon-reload` can reset
            return f"this container or service may not open {CONTROL_DEVICE}: restart it, with access to the GPU"
    return ""


def has_gpu() -> bool:
    """Return whether the driver offers this process a GPU.

    Raises:
        RuntimeError: there is a GPU, but it may not be opened, or its driver cannot be loaded or fails to initialise.
    """
    if problem := find_permission_problem():
        raise RuntimeError(problem)
    count = ctypes.c_int()
    try:
        driver = ctypes.CDLL(DRIVER_LIBRARY)
        status = driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))  # both return 0 on success
    except (OSError, AttributeError) as error:
        if exists(CONTROL_DEVICE):
            raise RuntimeError(f"NVIDIA's {DRIVER_LIBRARY} is not in a folder of LD_LIBRARY_PATH") from error
        return False
    if status not in (0, NO_DEVICE):
        raise RuntimeError(f"NVIDIA's driver fails with CUDA error {status}")
    return count.value > 0
