"""Which base models start from a head in few dimensions, and what that head is."""

import json
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest

from datavector.artifacts.local_layers import read_local_layers, withhold_local_layers
from datavector.artifacts.training_recipe import DEFAULT_RECIPE, INITIAL_HEAD_DIMENSIONS, Mode
from datavector.artifacts.vector import write_vector
from datavector.base_creation.warm_start import LabelledSplit, warm_start_base
from datavector.training.head_init import Probe, solve_initial_head
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.datavector.training.samples import CLASSES, noisy_colours


@pytest.fixture
def create(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)

    def create(classes=CLASSES, **options):
        initial = small_base(tmp_path / "initial", classes, **options)
        split = LabelledSplit(noisy_colours(18, 0, 42), noisy_colours(6, 1, 42))
        return warm_start_base(initial, split, tmp_path / "base", settings=None, folder=tmp_path)

    return create


def test_default_base_model_with_reference_set_has_format_10(create):
    base = create()
    description = json.loads((base.path / "base.json").read_text())
    assert (description["format"], description["needs"]) == ("datavector-base/11", "0.23.0")
    assert base.recipe.mode is DEFAULT_RECIPE.mode is Mode.LOW_RANK_HEAD
    assert base.has_local_layers


def test_many_classes_and_last_blocks_keep_their_modes(create):
    assert create(tuple(f"class {number}" for number in range(17))).recipe.mode is Mode.FULL_RANK_HEAD
    assert create(blocks=2).recipe.mode is Mode.LAST_BLOCKS


@pytest.mark.parametrize("mode", [Mode.LOW_RANK_HEAD, Mode.FULL_RANK_HEAD])
def test_initial_head_separates_classes_and_only_the_older_mode_uses_minor_components(create, mode):
    base = create()
    base = replace(base, recipe=replace(base.recipe, mode=mode))
    labels = np.arange(90) % len(CLASSES)
    noise = np.random.default_rng(0).standard_normal((len(labels), base.features))
    features = (20 + 8 * np.eye(base.features)[labels] + noise).astype(np.float32)
    weight, bias = solve_initial_head(base, features, Probe.draw(labels, ())).values()
    np.testing.assert_array_equal((features @ weight.T + bias).argmax(axis=1), labels)
    minor = np.linalg.svd(features - features.mean(axis=0))[2][INITIAL_HEAD_DIMENSIONS:]
    assert (np.linalg.norm(weight @ minor.T) < 1e-4 * np.linalg.norm(weight)) == (mode is Mode.LOW_RANK_HEAD)


def test_refit_of_own_head_changes_the_local_model_and_not_the_vector(create, tmp_path):
    base = create()

    def train_vector(name):
        result = train(base, noisy_colours(48, 2, 42), None, TrainSettings(epochs=1), tmp_path / name)
        vector = tmp_path / f"{name}.safetensors"
        tuned = withhold_local_layers(vector, base, result.tensors(base))
        return write_vector(vector, base, tuned), read_local_layers(vector, base)

    digest, layers = train_vector("refitted")
    with patch("datavector.training.train._refit_own_head"):
        control_digest, control_layers = train_vector("control")
    assert digest == control_digest
    assert {name for name in layers if not np.array_equal(layers[name], control_layers[name])} == {*base.head_tensors}
