"""The emulator computes as the CPU does, and refuses what a GPU refuses."""

import pytest
import torch

from datavector.errors import UsageError
from datavector.training import device
from tests.gpu.conftest import emulated_only
from tests.gpu.emulator import emulated_gpu

pytestmark = emulated_only


def test_emulated_gradients_match_cpu_gradients():
    network = torch.nn.Sequential(torch.nn.Conv2d(3, 4, 3), torch.nn.BatchNorm2d(4), torch.nn.GELU())
    images = torch.randn(2, 3, 8, 8, generator=torch.Generator().manual_seed(0))
    expected = torch.autograd.grad(network(images).square().sum(), list(network.parameters()))
    with emulated_gpu():
        network.cuda()(images.cuda()).square().sum().backward()
        torch.testing.assert_close(tuple(parameter.grad.cpu() for parameter in network.parameters()), expected)


@pytest.mark.parametrize(
    ("bug", "message"),
    [
        (lambda tensor: tensor + torch.ones(2, 2), "same device"),
        (lambda tensor: torch.ones(2, 2)[tensor.long()], "same device"),
        (lambda tensor: tensor.numpy(), "to numpy"),
        (lambda tensor: torch.rand(2, device=tensor.device, generator=torch.Generator()), "generator"),
        (lambda tensor: tensor.half() @ tensor, "same dtype"),
        (lambda tensor: tensor.to("cpu", non_blocking=True), "non-blocking"),
        (lambda tensor: tensor.double(), "float64"),
    ],
)
def test_emulator_raises_on_device_misuse(bug, message):
    with emulated_gpu(), pytest.raises((RuntimeError, TypeError), match=message):
        bug(torch.ones(2, 2, device="cuda"))


def test_blocking_copy_counts_as_synchronization():
    with emulated_gpu() as gpu:
        tensor = device.to_device(torch.ones(2), torch.device("cuda"))
        assert not gpu.syncs
        tensor.cpu()
        assert gpu.syncs.total() == 1


def test_auto_falls_back_to_the_cpu_with_one_warning_if_torch_has_no_kernels(monkeypatch, caplog):
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "sm_86", "sm_120", "compute_120"])
    device._warn_about_fallback.cache_clear()
    with emulated_gpu("V100"):
        assert device.choose_device("auto") == device.choose_device("auto") == device.CPU
        with pytest.raises(UsageError, match=r"no kernels for the Emulated V100; .*TORCH_BACKEND=cu126"):
            device.choose_device("cuda")
    (warning,) = caplog.records
    assert warning.levelname == "WARNING"
    assert "no kernels for the Emulated V100" in warning.message


@pytest.mark.parametrize(
    ("targets", "expected"),
    [(["sm_86"], "cuda"), (["sm_75"], "cpu"), (["compute_75"], "cuda"), (["sm_90a"], "cpu"), (["gfx942"], "cuda")],
)
def test_l4_requires_binary_of_same_major_version_or_older_ptx(monkeypatch, targets, expected):
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: targets)
    with emulated_gpu("L4"):
        assert device.choose_device("auto").type == expected
