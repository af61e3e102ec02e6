"""GPU handling, tested without a GPU by faking what torch reports."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode

from agent.settings import AgentSettings
from agent.training import preflight
from datavector.artifacts.base_model import BaseModel
from datavector.backbones.factory import build_model
from datavector.errors import DataVectorError, UsageError
from datavector.training import device
from datavector.training.augment import augment_batch, sample_augmentation_params
from datavector.training.device import autocast_dtype, choose_device, find_matching_gpus, translate_device_errors
from datavector.training.settings import TrainSettings
from datavector.training.trainer import forward_logits, masked_cross_entropy
from tests.datavector.training.samples import noisy_colours

TOO_OLD = (
    "CUDA initialization: The NVIDIA driver on your system is too old (found version 12080). Please update your GPU "
    "driver by downloading and installing a new version"
)


@pytest.fixture(autouse=True)
def _clear_driver_cache() -> Iterator[None]:
    device.detect_outdated_driver.cache_clear()
    yield
    device.detect_outdated_driver.cache_clear()


@pytest.mark.skipif(not torch.backends.cuda.is_built(), reason="torch was built without CUDA")
@pytest.mark.parametrize("precision", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("sizes", [(), (3, 5)])
@pytest.mark.filterwarnings("ignore:CUDA is not available")
def test_a_step_of_training_leaves_no_tensor_on_the_cpu(
    base: BaseModel, monkeypatch: pytest.MonkeyPatch, precision: torch.dtype, sizes: tuple[int, ...]
) -> None:
    """Tensors on a GPU that is not there have no values, and refuse to meet others on the CPU."""
    monkeypatch.setattr(torch.__future__, "_overwrite_module_params_on_conversion", True)
    network, images = build_model(base).train(), noisy_colours(8, 1)
    sample_labels = images.labels[: len(sizes) or 8]
    with FakeTensorMode() as fake:
        network._apply(lambda tensor: fake.from_tensor(tensor).to("cuda"))
        inputs = (images.images, sample_augmentation_params(0, 0, range(8)), sample_labels)
        pictures, draws, labels = (fake.from_tensor(tensor).to("cuda") for tensor in inputs)
        logits = forward_logits(
            network, base, augment_batch(pictures, draws, "both", base.recipe.augmentation), sizes, precision
        )
        assert (logits.device.type, logits.dtype, len(logits)) == ("cuda", torch.float32, len(sample_labels))
        assert masked_cross_entropy(logits + torch.zeros(3, device="cuda"), labels).device.type == "cuda"
        with pytest.raises(RuntimeError, match="two different devices"):
            masked_cross_entropy(logits + torch.zeros(3), labels)


def fake_gpus(monkeypatch: pytest.MonkeyPatch, *names: str, fault: str = "") -> None:
    """Make torch report these GPUs. With a `fault`, computing on them raises it."""

    def compute(*_: object, **__: object) -> torch.Tensor:
        if fault:
            raise RuntimeError(fault)
        return torch.zeros(1)

    monkeypatch.setattr(torch.cuda, "is_available", lambda: bool(names))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(names))
    monkeypatch.setattr(torch.cuda, "get_device_name", names.__getitem__)
    monkeypatch.setattr(torch, "ones", compute)


def check_device(wanted: str = "auto", images: int = 32) -> str:
    training = SimpleNamespace(device=wanted, hours="", processes=0, batch_size=images)
    return preflight.check_device(AgentSettings.model_construct(training=training))


def test_only_gpus_like_the_first_one_train_together(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_gpus(monkeypatch, "NVIDIA RTX A6000", "NVIDIA T400", "NVIDIA RTX A6000")
    assert find_matching_gpus() == [0, 2]
    message = check_device()
    assert message.startswith("2 x NVIDIA RTX A6000, ")
    assert message.endswith("; left out: NVIDIA T400")
    fake_gpus(monkeypatch, "NVIDIA H100")
    assert "left out" not in check_device()


def test_a_gpu_trains_alone_if_each_would_get_few_images(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_gpus(monkeypatch, *["NVIDIA H100"] * 8)
    assert check_device(images=16).startswith("1 x NVIDIA H100, ")
    assert "; 7 more left free" in check_device(images=16)
    assert check_device(images=128).startswith("8 x NVIDIA H100, ")
    for wanted, trained in ((4, 4), (9, 8)):  # by training.processes
        settings = TrainSettings(batch_size=16, processes=wanted)
        assert device.count_processes(settings, torch.device("cuda")) == trained


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("CUDA error: no kernel image is available for execution on the device", "this GPU is too old"),
        ("CUDA out of memory. Tried to allocate 20.00 MiB. GPU 0 has a total capacity", "the GPU is out of memory"),
        ("CUDA error: CUDA-capable device(s) is/are busy or unavailable", "another process holds the GPU"),
    ],
)
def test_a_gpu_that_cannot_compute_is_named_before_anything_begins(
    monkeypatch: pytest.MonkeyPatch, fault: str, message: str
) -> None:
    fake_gpus(monkeypatch, "Tesla V100", fault=fault)
    with pytest.raises(DataVectorError, match=message):
        check_device()
    monkeypatch.setattr(preflight, "is_within_hours", lambda _hours: False)
    assert check_device().startswith("1 x Tesla V100"), "outside of the hours of training others may have it"
    assert choose_device("cpu").type == "cpu"
    with pytest.raises(RuntimeError, match="another fault"), translate_device_errors():
        raise RuntimeError("another fault")


def test_a_driver_that_is_too_old_is_named_where_the_cpu_computes_instead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    warned = []

    def available() -> bool:
        if not warned:  # torch says it only once
            warned.append(True)
            warnings.warn(TOO_OLD, stacklevel=1)
        return False

    monkeypatch.setattr(torch.cuda, "is_available", available)
    message = check_device()
    assert message.startswith("CPU, ")
    assert message.endswith("; no GPU is used, as the NVIDIA driver on your system is too old (found version 12080)")
    assert "driver" not in check_device("cpu")
    with pytest.raises(UsageError, match=r"is cuda, but the NVIDIA driver .* too old .*; .* driver 580 or newer"):
        check_device("cuda")


@pytest.mark.parametrize(("generation", "precision"), [(7, torch.float16), (8, torch.bfloat16)])
def test_a_gpu_that_only_emulates_bfloat16_computes_in_float16(
    monkeypatch: pytest.MonkeyPatch, generation: int, precision: torch.dtype
) -> None:
    """This GPU is said to be a T4 (7), or an A100 (8), and tensors can be made on it."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(major=generation))
    monkeypatch.setattr(torch.cuda, "_check_bf16_tensor_supported", lambda _: True)
    assert autocast_dtype(torch.device("cuda")) is precision
