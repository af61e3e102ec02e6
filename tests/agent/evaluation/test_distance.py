"""The limit on a model's distance: the noise of honest merges passes, and outsized models do not."""

from dataclasses import replace

import numpy as np
import pytest

from agent.evaluation.distance import EvaluationDeclined, require_near_base
from datavector.artifacts.safetensors_io import write_tensors
from datavector.artifacts.vector import open_vector, write_vector
from datavector.artifacts.vector_noise import noise_scales
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.datavector.training.samples import CLASSES, noisy_colours

MAX_RATIO = 10


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A base model, and the weights of a hospital with 48 images. They move far less than the noise does."""
    folder = tmp_path_factory.mktemp("distance")
    with pytest.MonkeyPatch.context() as patch:
        register_tiny_dinov2(patch)
        base = small_base(folder / "base", CLASSES, measured_noise=0.08)
        settings = TrainSettings(epochs=4, device="cpu")
        return base, train(base, noisy_colours(48, 0, 42), None, settings, folder / "training")


@pytest.fixture
def check(trained, tmp_path):
    """Checks a model whose merges each add the hospital's vector with fresh noise, which is the most they can."""
    base, result = trained

    def run(*, noise=0.08, merges=1, claimed=None, change=lambda _name, _delta: 0, **options):
        noisy_base = replace(base, recipe=replace(base.recipe, noise=noise))
        tuned = result.tensors(base)
        with base.open() as pretrained:
            weights = {name: pretrained.read(name) for name in tuned}
        weights = {name: start + np.float32(change(name, tuned[name] - start)) for name, start in weights.items()}
        for merge in range(merges):
            write_vector(tmp_path / "vector", noisy_base, tuned, bytes([merge]) * 32)
            with open_vector(tmp_path / "vector", base) as vector:
                weights = {name: tensor + vector.read(name) for name, tensor in weights.items()}
        write_tensors(tmp_path / "merged", base.trainable_layout, weights.values())
        require_near_base(
            noisy_base, result.weights, tmp_path / "merged", MAX_RATIO, merges=claimed or merges, **options
        )

    return run


@pytest.mark.parametrize("noise", [0.08, 0.16])
@pytest.mark.parametrize("merges", [2, 4])
def test_small_hospital_accepts_honest_model_only_if_the_noise_of_each_merge_is_subtracted(check, noise, merges):
    check(noise=noise, merges=merges)
    with pytest.raises(EvaluationDeclined, match="its matrices, less their noise, are"):
        check(noise=noise, merges=merges, claimed=1)


@pytest.mark.parametrize("claimed", [1, 100])
def test_outsized_model_is_refused_however_many_merges_are_claimed(check, claimed):
    with pytest.raises(EvaluationDeclined, match=r"its weights are 12 times as far .* allows 10"):
        check(noise=0.16, claimed=claimed, change=lambda name, delta: 11 * delta if delta.ndim == 1 else 0)


def test_outsized_matrices_are_refused(check, trained):
    matrices = noise_scales(trained[0])
    with pytest.raises(EvaluationDeclined, match="its matrices, less their noise, are"):
        check(change=lambda name, delta: 19 * delta if name in matrices else 0)


def test_changed_fixed_head_is_refused_unless_it_is_ignored(check, trained):
    head = trained[0].head_tensors
    check(change=lambda name, _: 1e-4 * (name in head), ignored=head)
    with pytest.raises(EvaluationDeclined, match="its fixed head's weights are inf times"):
        check(change=lambda name, _: 1e-4 * (name in head))
