import pytest
import torch

from datavector.base_creation.create_base import create_base
from datavector.training.cpu_time import warn_if_slow
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2


@pytest.mark.parametrize(
    ("size", "device", "cost", "advice"),
    [
        (None, "cpu", 1e12, "--size 126"),
        (126, "cpu", 1e12, "a smaller --size"),
        (None, "cuda", 1e12, ""),
        (None, "cpu", 1e3, ""),
    ],
)
def test_only_hours_on_a_cpu_get_a_warning(tmp_path, monkeypatch, caplog, size, device, cost, advice):
    register_tiny_dinov2(monkeypatch)
    base = create_base(
        tmp_path / "base", architecture=ARCHITECTURE, classes="ab", weights="random", size=size, measured_noise=0
    )
    assert base.input.size == (size or 224)
    warn_if_slow("training", cost, base, torch.device(device), "auto")
    assert [advice in message for message in caplog.messages] == ([True] if advice else [])
