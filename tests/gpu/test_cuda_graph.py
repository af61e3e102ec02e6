"""A training that replays a CUDA graph gives the bits of an eager one, and stops and fails like it."""

import threading

import pytest
import torch

from datavector.backbones.factory import build_model
from datavector.errors import GpuBusy, Interrupted
from datavector.training import trainer
from datavector.training.cuda_graph import is_capturable
from datavector.training.device import choose_device, release_gpu_memory
from datavector.training.step import TrainingStep
from tests.gpu.conftest import real_only
from tests.gpu.samples import make_base

pytestmark = pytest.mark.skipif(choose_device("auto").type == "mps", reason="only CUDA has graphs")

IMAGES = 32  # two steps in each of two epochs


@pytest.fixture
def python_steps(monkeypatch):
    """Collects, for each call of the step function, whether it was captured."""
    calls = []
    call = TrainingStep.__call__

    def record(*arguments):
        calls.append(torch.cuda.is_current_stream_capturing())
        return call(*arguments)

    monkeypatch.setattr(TrainingStep, "__call__", record)
    return calls


@pytest.mark.parametrize("kind", ["full", "multi-label", "ResNet", "timm CNN", "timm ViT"])
def test_replayed_training_has_the_losses_and_weights_of_eager_training(
    gpu, fine_tune, python_steps, kind, tmp_path, monkeypatch
):
    base = make_base(tmp_path, kind)
    replayed = fine_tune(base, "replayed", count=IMAGES)
    assert python_steps == [False, True]

    monkeypatch.setattr(trainer, "is_capturable", lambda _: False)
    eager = fine_tune(base, "eager", count=IMAGES)
    assert not any(python_steps[2:])
    assert [epoch.train_loss for epoch in replayed.history] == [epoch.train_loss for epoch in eager.history]
    assert replayed.weights.read_bytes() == eager.weights.read_bytes()


def test_training_that_stops_after_a_replay_resumes_to_the_same_bits(gpu, fine_tune, tmp_path):
    base = make_base(tmp_path)
    stop = threading.Event()
    steps = []

    def stop_after_third_step(done, _total):
        steps.append(done)
        if done == 3:
            stop.set()

    with pytest.raises(Interrupted):
        fine_tune(base, count=2 * IMAGES, stop=stop, on_step=stop_after_third_step)
    assert steps == [1, 2, 3]
    resumed = fine_tune(base, count=2 * IMAGES, on_step=stop_after_third_step)
    assert steps == [1, 2, 3, 4, 5, 6, 7, 8]
    assert resumed.weights.read_bytes() == fine_tune(base, "whole", count=2 * IMAGES).weights.read_bytes()


def test_unknown_network_is_not_captured(tmp_path):
    assert not is_capturable(build_model(make_base(tmp_path, "torchvision")))


@real_only
def test_gpu_that_fills_up_before_the_capture_is_busy_and_trains_later(gpu, fine_tune, tmp_path):
    base = make_base(tmp_path)
    try:
        with pytest.raises(GpuBusy):
            fine_tune(base, count=IMAGES, on_step=lambda *_: torch.cuda.set_per_process_memory_fraction(0.0))
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
    release_gpu_memory()
    later = fine_tune(base, count=IMAGES)
    assert later.weights.read_bytes() == fine_tune(base, "whole", count=IMAGES).weights.read_bytes()


@real_only
def test_repeated_trainings_keep_no_more_gpu_memory_than_the_first(gpu, fine_tune, tmp_path):
    base = make_base(tmp_path)
    reserved = []
    for name in "abc":
        fine_tune(base, name, count=IMAGES)
        release_gpu_memory()
        reserved.append(torch.cuda.memory_reserved())
    assert reserved[2] <= reserved[0]
