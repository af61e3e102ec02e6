"""The recipe that `datavector base create` gives the hospitals, and the noise that it measures."""

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

from datavector.artifacts.base_model import BaseModelFolder, Input
from datavector.base_creation.noise_level import measure_noise_level
from datavector.commands.main import app
from datavector.errors import UsageError
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2
from tests.datavector.training.samples import CLASSES, noisy_colours


@pytest.fixture
def create(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("datavector.base_creation.create_and_warm_start.write_graph", lambda *_, **__: None)  # slow
    (tmp_path / "classes.txt").write_text("\n".join(CLASSES))
    network = ["--architecture", ARCHITECTURE, "--weights", "random", "--size", "42"]
    paths = ["--classes", str(tmp_path / "classes.txt"), "--output", str(tmp_path / "base")]
    return lambda *options: CliRunner().invoke(app, ["base", "create", *network, *paths, *options])


def test_hospital_with_default_settings_trains_as_the_coordinator_chose(create, tmp_path):
    assert create("--epochs", "3", "--learning-rate", "2e-4", "--augment", "degrees=0, light=0.1").exit_code == 0
    base = BaseModelFolder.load(tmp_path / "base")
    assert (base.recipe.augmentation.degrees, base.recipe.augmentation.light) == (0, 0.1)
    for _ in ("trained", "reused"):
        result = train(base, noisy_colours(32, 1, 42), None, TrainSettings(device="cpu"), tmp_path / "run")
        assert (result.epochs, result.steps, result.learning_rate) == (3, 6, 2e-4)


@pytest.mark.parametrize(("options", "noise"), [((), 0.08), (("--noise", "0.16"), 0.16), (("--noise", "0"), 0)])
def test_noise_is_measured_and_another_level_gets_a_warning(create, tmp_path, options, noise):
    output = create(*options).output
    base = BaseModelFolder.load(tmp_path / "base")
    assert (base.recipe.noise, base.measured_noise) == (noise, 0.08)
    assert f"noise on vectors: {noise:.0%}; the network tolerates up to 8%" in output
    assert ("privacy.min_noise" in output) == (noise < 0.08)
    assert ("can ruin the model" in output) == (noise > 0.08)


@pytest.mark.parametrize("options", [("--augment", "degrees"), ("--augment", "degrees=few"), ("--noise", "8")], ids=str)
def test_invalid_recipe_writes_nothing(create, tmp_path, options):
    assert isinstance(create(*options).exception, UsageError)
    assert not (tmp_path / "base").exists()


@pytest.mark.parametrize(("gain", "level"), [(1, 0.08), (24, 0.04), (48, 0.02), (96, 0.01), (400, 0)])
def test_level_is_the_highest_that_moves_features_by_half_their_variance(gain, level):
    """One weight sees only zeros. It makes the matrix about `gain` / 2 times as large, and its noise with it."""
    size = 8
    pixels = 3 * size * size
    network = nn.Sequential(
        nn.Flatten(), nn.ConstantPad1d((0, 1), 0), nn.Linear(pixels + 1, pixels), nn.Linear(pixels, 2)
    )
    with torch.no_grad():
        network[2].weight.copy_(torch.eye(pixels, pixels + 1))
        network[2].weight[0, -1] = 0.5 * gain * pixels**0.5
    assert measure_noise_level(network, ["2"], "3", Input(size, (0.5,) * 3, (0.3,) * 3)) == level
