"""Every kind of model trains and resumes on a GPU, and training restores the caller's torch settings."""

import logging
import threading
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

from datavector.backbones.factory import build_model
from datavector.base_creation.create_base import create_base
from datavector.data import DecodedImages
from datavector.errors import ArtifactError, GpuBusy, Interrupted
from datavector.labels import Classes, multilabel_classes
from datavector.training import trainer
from datavector.training.device import CPU, choose_device
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.dinov2 import ARCHITECTURE
from tests.datavector.training.samples import CLASSES, noisy_colours

SIZE = 42
NUM_IMAGES = 16
FINDINGS = CLASSES[1:]
KINDS = {
    "full": {},
    "multi-label": {"classes": multilabel_classes(FINDINGS)},
    "case-level": {"classes": Classes(CLASSES, max_images=2)},
    "multi-label cases": {"classes": multilabel_classes(FINDINGS, max_images=2)},
    "timm CNN": {"architecture": "timm/test_resnet"},
    "timm ViT": {"architecture": "timm/test_vit", "model_args": {"depth": 1}, "size": 32},
    "torchvision": {"architecture": "shufflenet_v2_x0_5", "size": 32},
}


def make_base(folder, kind="full"):
    options = {"architecture": ARCHITECTURE, "classes": CLASSES, "size": SIZE, **KINDS[kind]}
    return create_base(folder / "base", weights="random", measured_noise=0, **options)


def samples(base, count=NUM_IMAGES, seed=1) -> DecodedImages:
    """Images with labels of the base model's kind. A case has the same image twice."""
    images = noisy_colours(count, seed, base.input.size)
    if base.classes.is_multilabel:
        images = replace(images, labels=torch.stack([images.labels == 1, images.labels == 2], dim=1).long())
    if base.classes.is_case_level:
        images = replace(images, images=images.images.repeat_interleave(2, dim=0), case_sizes=(2,) * count)
    return images


@pytest.fixture
def fine_tune(hardware, tmp_path):
    def run(base, name="run", *, count=NUM_IMAGES, settings=None, **options):
        batch_size = 64 if base.classes.is_case_level else 16
        values = {"epochs": 2, "batch_size": batch_size, "precision": hardware.precision, **(settings or {})}
        return train(
            base, samples(base, count), samples(base, 9, 2), TrainSettings(**values), tmp_path / name, **options
        )

    return run


def stop_after_first_epoch():
    stop = threading.Event()
    return {"stop": stop, "on_epoch": lambda _: stop.set()}


def vector_of(base, result):
    """The change of the backbone's parameters."""
    tensors = result.tensors(base)
    names = [name for name in tensors if name not in base.head_tensors]
    with base.open() as start:
        return np.concatenate([(tensors[name] - start.read(name)).ravel() for name in names])


@pytest.mark.parametrize("kind", KINDS)
def test_gpu_training_resumes_to_same_weights_and_approximates_cpu_training(gpu, hardware, fine_tune, kind, tmp_path):
    base = make_base(tmp_path, kind)
    if kind == "multi-label cases":  # Avoid activation checkpointing, which is slow to emulate; "case-level" has it.
        fine_tune = partial(fine_tune, count=6, min_class_size=1)
    uninterrupted = fine_tune(base, "whole")
    assert gpu.dtypes[hardware.dtype]
    assert vector_of(base, uninterrupted).any()

    with pytest.raises(Interrupted):
        fine_tune(base, "resumed", **stop_after_first_epoch())
    reports = []
    resumed = fine_tune(base, "resumed", on_epoch=reports.append)
    assert [report.epoch for report in reports] == [2]
    if kind != "timm ViT":  # On a real GPU, its attention is not deterministic.
        assert resumed.weights.read_bytes() == uninterrupted.weights.read_bytes()

    assert not gpu.cpu_products
    products = gpu.dtypes.total()
    on_cpu = fine_tune(base, "cpu", settings={"device": "cpu", "precision": "float32"})
    assert gpu.dtypes.total() == products
    gpu.cpu_products.clear()
    assert uninterrupted.history[0].train_loss == pytest.approx(on_cpu.history[0].train_loss, abs=0.05)
    assert np.linalg.norm(vector_of(base, uninterrupted)) == pytest.approx(
        np.linalg.norm(vector_of(base, on_cpu)), rel=0.15
    )


def test_training_step_has_no_host_device_synchronization(gpu, fine_tune, tmp_path, monkeypatch):
    monkeypatch.setattr(trainer, "LOSS_SCALE_CALIBRATION_STEPS", 1)
    if choose_device("auto").type != "cuda":
        pytest.skip("only CUDA copies asynchronously")
    syncs = []
    fine_tune(make_base(tmp_path), count=64, settings={"epochs": 1}, on_step=lambda *_: syncs.append(gpu.syncs.copy()))
    assert syncs[-1] == syncs[-3]


def test_training_enables_determinism_and_restores_torch_settings(gpu, fine_tune, tmp_path, monkeypatch):
    device = choose_device("auto")

    def settings():
        return (
            torch.are_deterministic_algorithms_enabled(),
            torch.backends.cudnn.benchmark,
            torch.backends.cudnn.conv.fp32_precision,
            torch.backends.cuda.matmul.fp32_precision,
        )

    def random_states():
        return [torch.get_rng_state(), torch.get_device_module(device).get_rng_state()]

    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    torch.manual_seed(1)
    settings_before = settings()
    states_before = random_states()
    during_steps = []
    fine_tune(make_base(tmp_path), on_step=lambda *_: during_steps.append(settings()))
    assert device.type != "cuda" or during_steps[-1] == (True, False, "ieee", "ieee")
    assert settings() == settings_before
    torch.testing.assert_close(random_states(), states_before)


def test_float32_trains_a_network_that_overflows_in_float16(gpu, fine_tune, tmp_path):
    base = make_base(tmp_path)
    trainable = (spec.name for spec in base.trainable_layout.tensors)
    name = next(name for name in trainable if name.endswith("mlp.0.weight")).removesuffix(".0.weight")
    with base.open() as file:
        scaled = {f"{name}.0.weight": 1e6 * file.read(f"{name}.0.weight")}
        scaled[f"{name}.3.weight"] = 1e-6 * file.read(f"{name}.3.weight")
    base = base.with_weights(tmp_path / "overflowing", scaled)
    with pytest.raises(ArtifactError, match=r"set training\.precision = 'float32'"):
        fine_tune(base, settings={"precision": "float16"})
    gpu.dtypes.clear()
    assert np.isfinite(vector_of(base, fine_tune(base, settings={"precision": "float32"}))).all()
    assert gpu.dtypes.keys() == {torch.float32}


def test_gradient_clipping_uses_unscaled_norm(gpu, fine_tune, tmp_path, monkeypatch):
    norms = []
    clip = torch.nn.utils.clip_grad_norm_
    monkeypatch.setattr(torch.nn.utils, "clip_grad_norm_", lambda *arguments: norms.append(float(clip(*arguments))))
    base = make_base(tmp_path)
    fine_tune(base, settings={"epochs": 1})
    fine_tune(base, "exact", settings={"epochs": 1, "precision": "float32"})
    assert norms[-2] == pytest.approx(norms[-1], rel=0.1)


def test_out_of_memory_keeps_the_checkpoint(gpu, fine_tune, tmp_path):
    base = make_base(tmp_path)
    with pytest.raises(GpuBusy, match="out of memory"):
        fine_tune(base, on_epoch=lambda _: setattr(gpu, "failures", 1))
    reports = []
    result = fine_tune(base, on_epoch=reports.append)
    assert [report.epoch for report in reports] == [2]
    assert result.weights.read_bytes() == fine_tune(base, "whole").weights.read_bytes()


def test_gpu_checkpoint_is_discarded_on_cpu_with_warning(gpu, fine_tune, tmp_path, caplog):
    base = make_base(tmp_path)
    with pytest.raises(Interrupted):
        fine_tune(base, **stop_after_first_epoch())
    with caplog.at_level(logging.WARNING):
        fine_tune(base, settings={"device": "cpu", "precision": "auto"})
    gpu.cpu_products.clear()
    assert "training starts from the beginning" in caplog.text


@pytest.mark.parametrize("kind", ["full", "timm CNN"])
def test_gpu_evaluation_runs_in_float32_and_matches_cpu(gpu, kind, tmp_path):
    base = make_base(tmp_path, kind)

    def logits(device):
        return run_inference(build_model(base), base, samples(base, 70).images, device=device).logits

    on_gpu = logits(choose_device("auto"))
    assert gpu.dtypes.keys() == {torch.float32}
    assert not gpu.cpu_products
    torch.testing.assert_close(on_gpu, logits(CPU), atol=1e-3, rtol=0)
    gpu.cpu_products.clear()
