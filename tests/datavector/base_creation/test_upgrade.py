"""`datavector base upgrade`."""

import numpy as np
import pytest
from safetensors.torch import save_file
from typer.testing import CliRunner

from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder, Origin, save_base
from datavector.artifacts.layer_scale import scaled_layers
from datavector.artifacts.reference_images import load_reference
from datavector.backbones.factory import build_model, export_tensors
from datavector.base_creation import upgrade
from datavector.base_creation.create_base import create_base
from datavector.base_creation.pretrained import find_weights
from datavector.base_creation.warm_start import warm_start_base
from datavector.commands.main import app
from datavector.errors import UsageError
from datavector.training.inference import run_inference
from tests.datavector.artifacts.retired import retire
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2, small_base, transformers_state_dict
from tests.datavector.training.samples import CLASSES, colour_base, noisy_colours, reference_set


@pytest.fixture(autouse=True)
def _register_tiny_dinov2(monkeypatch):
    register_tiny_dinov2(monkeypatch)


@pytest.fixture
def without_graph(monkeypatch):
    monkeypatch.setattr(upgrade, "write_graph", lambda *_, **__: None)  # slow


def features(base):
    return run_inference(build_model(base), base, noisy_colours(6, 3, base.input.size).images).features


def test_successor_keeps_backbone_classes_preprocessing_and_reference_set(tmp_path):
    initial = small_base(tmp_path / "initial", CLASSES, fit="crop", mirror="both")
    stored = warm_start_base(initial, reference_set(noisy_colours(30, 1, 42)), tmp_path / "old")
    retired = retire(stored, input={**stored.input.dump(), "orient_dicom": False})
    arguments = ["base", "upgrade", str(retired.path), "--output", str(tmp_path / "new"), "--epochs", "3"]
    result = CliRunner().invoke(app, arguments)
    successor = BaseModelFolder.load(tmp_path / "new", digest=result.stdout.splitlines()[-1])
    assert (successor.name, successor.is_retired) == ("small-v2", False)
    assert (successor.classes, successor.input) == (retired.classes, retired.input)
    assert (successor.recipe.epochs, successor.recipe.noise, successor.recipe.augmentation.degrees) == (3, 0.08, 180)
    assert successor.reference_summary == retired.reference_summary
    np.testing.assert_equal(vars(load_reference(successor)), vars(load_reference(retired)))
    np.testing.assert_array_equal(features(successor), features(retired))
    assert (successor.path / BASE_GRAPH_FILE).is_file()


@pytest.mark.usefixtures("without_graph")
def test_successor_of_a_cnn_freezes_its_batchnorm_statistics(tmp_path):
    retired = retire(colour_base(tmp_path / "old"), trained=[], pretrained="f" * 64)
    successor = upgrade.upgrade_base(retired, tmp_path / "new")
    assert any(".running_" in name for name in retired.vector_layout.by_name)
    assert not any(".running_" in name for name in successor.vector_layout.by_name)
    np.testing.assert_array_equal(features(successor), features(retired))


def with_folded_layer_scale(base, folder, origin):
    tensors = export_tensors(build_model(base))
    for scale, layer in scaled_layers([*tensors]).items():
        factors = tensors.pop(scale)
        tensors[f"{layer}.weight"] *= factors[:, None]
        tensors[f"{layer}.bias"] *= factors
    folded = save_base(
        folder, name="folded", architecture=ARCHITECTURE, classes=CLASSES, input=base.input, head_seed=0,
        pretrained=base.pretrained, origin=origin, tensors=tensors, trained=("encoder.ln", "heads.head"),
    )  # fmt: skip
    return retire(folded)


@pytest.mark.usefixtures("without_graph")
def test_folded_layer_scale_needs_the_pretrained_weights(tmp_path, monkeypatch):
    weights = tmp_path / "published.safetensors"
    save_file(transformers_state_dict(), weights)
    fresh = create_base(tmp_path / "fresh", architecture=ARCHITECTURE, classes=CLASSES, weights=weights, size=42)
    retired = with_folded_layer_scale(fresh, tmp_path / "old", fresh.origin)
    np.testing.assert_allclose(features(retired), features(fresh), atol=1e-4)
    with pytest.raises(UsageError, match=r"give --weights with published\.safetensors"):
        upgrade.upgrade_base(retired, tmp_path / "new")
    assert upgrade.upgrade_base(retired, tmp_path / "new", name=fresh.name, weights=weights).digest == fresh.digest

    published = with_folded_layer_scale(fresh, tmp_path / "hub", Origin("https://huggingface.co/lab/model/tree/0abc"))
    files = {"lab/model@0abc": weights}
    monkeypatch.setattr(upgrade, "find_weights", lambda name, source, _: find_weights(name, files[source]))
    assert upgrade.upgrade_base(published, tmp_path / "again", name=fresh.name).digest == fresh.digest


def test_upgrade_refuses_a_current_base_model_and_overwrites_nothing(tmp_path):
    base = small_base(tmp_path / "old", CLASSES)
    with pytest.raises(UsageError, match="needs no upgrade"):
        upgrade.upgrade_base(base, tmp_path / "new")
    retired = retire(base)
    with pytest.raises(UsageError, match="another --name"):
        upgrade.upgrade_base(retired, tmp_path / "new", name=base.name)
    with pytest.raises(UsageError, match="another folder"):
        upgrade.upgrade_base(retired, retired.path)
