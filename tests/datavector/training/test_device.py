"""GPU handling, tested by faking what torch reports. tests/gpu has the tests that need a real GPU."""

import ctypes
import errno
import os
import warnings
from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from agent.settings import AgentSettings
from agent.training import preflight
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import DataVectorError, UsageError
from datavector.training import device
from datavector.training.cpu_allocator import reuse_freed_memory
from datavector.training.device import choose_device, find_matching_gpus, translate_device_errors
from datavector.training.precision import training_dtype
from datavector.training.settings import TrainSettings
from datavector.utils import nvidia_driver

OLD_DRIVER_WARNING = (
    "CUDA initialization: The NVIDIA driver on your system is too old (found version 12080). Please update your GPU "
    "driver by downloading and installing a new version"
)


@pytest.fixture(autouse=True)
def _clear_driver_cache() -> Iterator[None]:
    device.find_gpu_problem.cache_clear()
    yield
    device.find_gpu_problem.cache_clear()


def fake_gpus(monkeypatch: pytest.MonkeyPatch, *names: str, fault: str = "") -> None:
    """Make torch report these GPUs. With a `fault`, computing on them raises it."""

    def compute(*shape: int, **_: object) -> torch.Tensor:
        if fault:
            raise RuntimeError(fault)
        return torch.zeros(shape)

    monkeypatch.setattr(torch.cuda, "is_available", lambda: bool(names))
    monkeypatch.setattr(torch.cuda, "get_arch_list", list)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device("cuda"))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(names))
    monkeypatch.setattr(torch.cuda, "get_device_name", names.__getitem__)
    monkeypatch.setattr(torch, "ones", compute)


def check_device(requested: str = "auto", images: int = 32) -> str:
    training = SimpleNamespace(device=requested, hours="", processes=0, batch_size=images)
    return preflight.check_device(AgentSettings.model_construct(training=training))


def test_only_gpus_of_same_model_as_first_are_used(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_gpus(monkeypatch, "NVIDIA RTX A6000", "NVIDIA T400", "NVIDIA RTX A6000")
    assert find_matching_gpus(torch.device("cuda")) == [0, 2]
    message = check_device()
    assert message.startswith("2 x NVIDIA RTX A6000, ")
    assert message.endswith("; left out: NVIDIA T400")
    fake_gpus(monkeypatch, "NVIDIA H100")
    assert "left out" not in check_device()


def test_small_batch_uses_one_gpu_unless_processes_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_gpus(monkeypatch, *["NVIDIA H100"] * 8)
    assert check_device(images=16).startswith("1 x NVIDIA H100, ")
    assert "; 7 more left free" in check_device(images=16)
    assert check_device(images=128).startswith("8 x NVIDIA H100, ")
    for requested, expected in ((4, 4), (9, 8)):  # set with training.processes
        settings = TrainSettings(batch_size=16, processes=requested)
        assert device.count_processes(settings, torch.device("cuda")) == expected


def test_mixed_cudnn_fails_preflight(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_gpus(monkeypatch, "NVIDIA T4")
    error = RuntimeError("cuDNN error: CUDNN_STATUS_SUBLIBRARY_VERSION_MISMATCH")
    monkeypatch.setattr(torch.nn.functional, "conv2d", Mock(side_effect=error))
    with pytest.raises(DataVectorError, match="LD_LIBRARY_PATH"):
        check_device()


def test_gpu_without_compatible_kernels_fails_preflight(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_gpus(monkeypatch, "Tesla V100", fault="CUDA error: no kernel image is available for execution on the device")
    with pytest.raises(DataVectorError, match="no kernels for the GPU"):
        check_device()
    monkeypatch.setattr(preflight, "is_within_hours", lambda _hours: False)
    assert check_device().startswith("1 x Tesla V100"), "the GPU is not probed outside the training hours"
    assert choose_device("cpu").type == "cpu"
    with pytest.raises(RuntimeError, match="another fault"), translate_device_errors():
        raise RuntimeError("another fault")


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("CUDA out of memory. Tried to allocate 20.00 MiB. GPU 0 has a total capacity", "the GPU is out of memory"),
        ("CUDA error: out of memory", "the GPU is out of memory"),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", "the GPU is out of memory"),
        ("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED", "the GPU is out of memory"),
        ("CUDA error: CUBLAS_STATUS_NOT_INITIALIZED", "cuBLAS or cuDNN cannot start, as happens on a nearly full GPU"),
        ("MPS backend out of memory (MPS allocated: 8.98 GB, max allowed: 9.07 GB)", "the GPU is out of memory"),
        ("CUDA error: CUDA-capable device(s) is/are busy or unavailable", "another process holds the GPU"),
    ],
)
def test_busy_gpu_passes_preflight_with_a_note(monkeypatch: pytest.MonkeyPatch, fault: str, message: str) -> None:
    fake_gpus(monkeypatch, "NVIDIA L4", fault=fault)
    assert check_device().endswith(f"; work will wait, as {message}")


def test_mps_is_selected_and_trains_in_one_process_in_float32(
    monkeypatch: pytest.MonkeyPatch, base: BaseModelFolder
) -> None:
    mps = torch.device("mps")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: mps)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert choose_device("auto").type == "cpu"
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    assert choose_device("auto") == choose_device("mps") == mps
    assert training_dtype(mps, base) is torch.float32
    with pytest.raises(UsageError, match="cannot train in float16"):
        training_dtype(mps, base, "float16")
    assert device.count_processes(TrainSettings(processes=4), mps) == 1
    with pytest.raises(UsageError, match="is cuda, but no GPU is visible"):
        choose_device("cuda")


def test_outdated_driver_is_reported_on_cpu_fallback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    warned = []

    def is_available() -> bool:
        if not warned:  # torch warns only once
            warned.append(True)
            warnings.warn(OLD_DRIVER_WARNING, stacklevel=1)
        return False

    monkeypatch.setattr(torch.cuda, "is_available", is_available)
    message = check_device()
    assert message.startswith("CPU, ")
    assert message.endswith("; no GPU is used, as the NVIDIA driver on your system is too old (found version 12080)")
    assert "driver" not in check_device("cpu")
    with pytest.raises(UsageError, match=r"is cuda, but the NVIDIA driver .* too old .*; .* driver 580 or newer"):
        check_device("cuda")


@pytest.mark.parametrize(("compute_capability", "precision"), [(7, torch.float16), (8, torch.bfloat16)])
def test_gpu_without_native_bfloat16_trains_in_float16(
    monkeypatch: pytest.MonkeyPatch, base: BaseModelFolder, compute_capability: int, precision: torch.dtype
) -> None:
    """Fake a T4 (7) or an A100 (8). Both can allocate bfloat16 tensors."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(major=compute_capability))
    monkeypatch.setattr(torch.cuda, "_check_bf16_tensor_supported", lambda _: True)
    assert training_dtype(torch.device("cuda"), base) is precision


@pytest.mark.parametrize(
    "cause", ["Error 804: forward compatibility was attempted", "CUDA driver initialization failed"]
)
def test_any_driver_error_is_reported(monkeypatch, cause):
    text = f"CUDA initialization: {cause} (Triggered internally at CUDAFunctions.cpp:119.)"
    monkeypatch.setattr(torch.cuda, "is_available", lambda: warnings.warn(text, stacklevel=1))
    assert cause in check_device()
    with pytest.raises(UsageError, match=cause):
        choose_device("cuda")


def test_gpu_beside_a_cpu_build_of_torch_is_reported(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(nvidia_driver, "has_gpu", lambda: True)
    assert "cannot use CUDA" in check_device()


@pytest.mark.parametrize(("code", "remedy"), [(errno.EACCES, "--group-add {group};"), (errno.EPERM, "restart it")])
def test_gpu_that_may_not_be_opened_is_reported_with_its_remedy(monkeypatch, tmp_path, caplog, code, remedy):
    control_device = tmp_path / "nvidiactl"
    control_device.touch()
    remedy = remedy.format(group=control_device.stat().st_gid)
    real_open = os.open

    def refuse(path, *arguments, **options):  # no file mode stops root
        if path == control_device:
            raise OSError(code, os.strerror(code))
        return real_open(path, *arguments, **options)

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: warnings.warn("CUDA initialization: unknown", stacklevel=1))
    monkeypatch.setattr(nvidia_driver, "CONTROL_DEVICE", control_device)
    assert not nvidia_driver.find_permission_problem()
    monkeypatch.setattr(os, "open", refuse)
    assert remedy in check_device()
    assert remedy in caplog.text
    assert "580" not in caplog.text
    with pytest.raises(UsageError, match=remedy):
        choose_device("cuda")
    with pytest.raises(RuntimeError, match=remedy):  # for inference
        nvidia_driver.has_gpu()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert not nvidia_driver.find_permission_problem()


def test_gpu_without_its_driver_library_is_reported(monkeypatch, tmp_path):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(nvidia_driver, "DRIVER_LIBRARY", "libmissing.so")
    monkeypatch.setattr(nvidia_driver, "CONTROL_DEVICE", tmp_path)
    assert "LD_LIBRARY_PATH" in check_device()


@pytest.mark.parametrize(
    "setting", [("MALLOC_TRIM_THRESHOLD_", "0"), ("GLIBC_TUNABLES", "glibc.malloc.mmap_threshold=1")]
)
def test_users_malloc_settings_are_left_alone(monkeypatch, setting):
    libraries = []
    monkeypatch.setenv(*setting)
    monkeypatch.setattr(ctypes, "CDLL", libraries.append)
    with reuse_freed_memory():
        assert not libraries
