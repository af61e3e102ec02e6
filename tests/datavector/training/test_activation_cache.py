"""Training the last blocks from cached activations of the frozen ones."""

import threading

import numpy as np
import pytest
import torch

from datavector.artifacts.vector import open_vector, write_vector
from datavector.artifacts.weights_files import write_full_weights
from datavector.backbones.factory import build_model
from datavector.errors import Interrupted
from datavector.merge import MergeInput, merge_vector_files
from datavector.training import activation_cache
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.datavector.training.samples import CLASSES, noisy_colours
from tests.files.damage import damages

SETTINGS = TrainSettings(epochs=2, batch_size=8, device="cpu")


@pytest.fixture(autouse=True)
def _register_tiny_dinov2(monkeypatch):
    register_tiny_dinov2(monkeypatch)


@pytest.fixture
def base(tmp_path):
    return small_base(tmp_path / "base", CLASSES, blocks=2)


def test_vector_holds_only_trainable_tensors_and_merge_keeps_frozen_ones(base, tmp_path):
    result = train(base, noisy_colours(26, 1, 42), noisy_colours(9, 2, 42), SETTINGS, tmp_path / "run")
    assert result.validation.sum() == 9
    write_vector(tmp_path / "vector", base, result.tensors(base))
    with open_vector(tmp_path / "vector", base) as vector:
        assert all(vector.read(name).any() for name in base.trainable_layout.by_name)
    assert (tmp_path / "vector").stat().st_size < 0.8 * base.layout.size
    merge_vector_files(base, [MergeInput(tmp_path / "vector")], "mean", {}, tmp_path / "merged")
    write_full_weights(tmp_path / "whole", base, tmp_path / "merged")
    full_weights = (tmp_path / "whole").read_bytes()
    with base.open() as pretrained:
        for name, offset in base.layout.offsets.items():
            values = pretrained.read(name)
            after = np.frombuffer(full_weights, "<f4", values.size, offset).reshape(values.shape)
            assert np.array_equal(values, after) != base.is_trainable(name)


def test_two_splits_get_the_activations_of_their_concatenation(base, tmp_path):
    images = noisy_colours(40, 1, 42).images
    whole, split = (
        activation_cache.cache_activations(base, parts, tmp_path / name, torch.device("cpu"))
        for name, parts in (("whole", images), ("split", [images[:21], images[21:]]))
    )
    assert torch.equal(whole, split)


def test_corrupted_activation_cache_is_recomputed(base, tmp_path):
    file = tmp_path / "output"
    images = noisy_colours(26, 1, 42).images

    def embed() -> torch.Tensor:
        return activation_cache.cache_activations(base, images, file, torch.device("cpu")).clone()

    expected = embed()
    for damage in damages(file):
        assert torch.equal(embed(), expected), damage


def test_cached_training_resumes_bit_identically_after_every_step(base, tmp_path, monkeypatch):
    images = noisy_colours(26, 1, 42), noisy_colours(9, 2, 42)
    remaining: list[int] = []
    expected = train(
        base, *images, SETTINGS, tmp_path / "once", on_step=lambda done, total: remaining.append(total - done)
    )
    assert remaining == list(reversed(range(activation_cache.count_batches(26 + 9, torch.device("cpu")) + 2 * 3)))
    stop = threading.Event()
    resumed = None
    for _ in remaining:
        stop.clear()
        try:
            resumed = train(base, *images, SETTINGS, tmp_path / "run", stop=stop, on_step=lambda *_: stop.set())
        except Interrupted:
            continue
    assert resumed is not None
    assert resumed.weights.read_bytes() == expected.weights.read_bytes()
    assert sorted(path.name for path in (tmp_path / "run").iterdir()) == ["result.json", "tuned.safetensors"]


def test_shared_activations_give_same_logits_as_images_and_leave_no_file(base, tmp_path):
    images = noisy_colours(5, 1, 42).images
    (tmp_path / "here").mkdir()
    activations = activation_cache.compute_shared_activations(base, images, tmp_path / "here", torch.device("cpu"))
    assert activations.dtype == torch.float16
    assert list((tmp_path / "here").iterdir()) == []
    network = build_model(base)
    torch.testing.assert_close(
        run_inference(network, base, activations).logits, run_inference(network, base, images).logits, atol=1e-2, rtol=0
    )
