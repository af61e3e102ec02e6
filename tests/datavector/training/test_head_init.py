"""Heads that are fitted on a hospital's images."""

import threading
from dataclasses import replace

import numpy as np
import pytest
import torch

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE
from datavector.backbones.factory import build_model
from datavector.errors import Interrupted
from datavector.training.head_init import MAX_SAMPLES_PER_CLASS, Probe, fit_own_head, with_fitted_head
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.datavector.training.samples import CLASSES, noisy_colours

SETTINGS = TrainSettings(epochs=1, batch_size=8, device="cpu")
IMAGES = noisy_colours(27, 1, 42)


@pytest.fixture
def base(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    return small_base(tmp_path / "base", CLASSES, measured_noise=0)


def test_own_head_classifies_the_trained_features(base, tmp_path):
    weights = train(base, IMAGES, None, SETTINGS, tmp_path / "run").weights
    weight, bias = fit_own_head(base, weights, IMAGES, SETTINGS).values()
    test = noisy_colours(27, 2, 42)
    features = run_inference(build_model(base.starting_from(weights)), base, test.images).features.numpy()
    assert (features @ weight.T + bias).argmax(axis=1).tolist() == test.labels.tolist()


def test_own_head_of_a_single_class_is_the_shared_head(base):
    one_class = replace(IMAGES, labels=torch.zeros_like(IMAGES.labels))
    head = fit_own_head(base, base.path / BASE_WEIGHTS_FILE, one_class, SETTINGS)
    with base.open() as file:
        assert all(np.array_equal(head[name], file.read(name)) for name in base.head_tensors)


def test_fitting_a_head_can_be_stopped(base):
    stop = threading.Event()
    stop.set()
    with pytest.raises(Interrupted):
        fit_own_head(base, base.path / BASE_WEIGHTS_FILE, IMAGES, SETTINGS, stop=stop)


def test_rival_starts_from_a_scaled_ridge_head_and_trains_it(base, tmp_path):
    rival = with_fitted_head(base, IMAGES, SETTINGS, tmp_path / "start")
    logits = run_inference(build_model(rival), rival, IMAGES.images).logits
    assert torch.equal(logits.argmax(dim=1), IMAGES.labels)
    assert logits.amax(dim=1).mean() == pytest.approx(0.5, abs=0.03), "a quarter of the ridge's target, 2"
    tuned = train(rival, IMAGES, None, SETTINGS, tmp_path / "run").tensors(base)
    with rival.open_start_weights() as start:
        assert not any(np.array_equal(tuned[name], start.read(name)) for name in base.head_tensors)


def test_probe_caps_samples_per_class_and_keeps_rare_classes():
    labels = np.array([0] * 1000 + [1] * 7 + [-1] * 3)
    assert labels[Probe.draw(labels, ()).image_indices].tolist() == [0] * MAX_SAMPLES_PER_CLASS + [1] * 7


def test_probe_takes_whole_cases_and_every_positive_of_a_rare_finding():
    labels = np.zeros((1000, 2), dtype=np.int64)
    labels[-7:, 1] = 1
    probe = Probe.draw(labels, (2,) * 1000)
    assert probe.labels[:, 1].sum() == 7
    assert MAX_SAMPLES_PER_CLASS <= len(probe.labels) <= MAX_SAMPLES_PER_CLASS + 7
    assert probe.image_indices[-14:].tolist() == [*range(1986, 2000)]
    assert sum(probe.case_sizes) == len(probe.image_indices)
