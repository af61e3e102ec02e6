import argparse
from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torchvision import models

from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.factory import (
    batchnorm_modules,
    build_model,
    export_tensors,
    list_architectures,
    load_weights,
    preprocess,
)
from datavector.base_creation.create_base import create_base
from datavector.errors import BaseModelError, UsageError, WrongLayout
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2

CLASSES = ("glioma", "meningioma", "no_tumor")
SMALL_ARCHITECTURE = "shufflenet_v2_x0_5"


@pytest.fixture
def state():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(7)
        return models.get_model(SMALL_ARCHITECTURE, weights=None).state_dict()


def create_small_base(path, **changes):
    options = {"architecture": SMALL_ARCHITECTURE, "classes": CLASSES, "size": 32, "weights": "random"}
    return create_base(path, measured_noise=0, **options | changes)


@pytest.mark.parametrize(
    ("architecture", "size"),
    [
        ("resnet18", 32),
        ("densenet121", 32),
        ("regnet_y_400mf", 32),
        ("efficientnet_b0", 32),
        ("mobilenet_v3_small", 32),
        ("efficientnet_lite0", 64),
        ("convnext_tiny", 32),
        ("swin_t", 32),
        ("vit_b_32", 64),
    ],
)
def test_every_architecture_family_round_trips_through_a_base_with_linear_head(tmp_path, architecture, size):
    base = create_small_base(tmp_path, architecture=architecture, size=size)
    network = build_model(base)
    tensors = export_tensors(network)
    assert list(tensors) == [spec.name for spec in base.layout.tensors]
    with base.open() as file:
        assert all(np.array_equal(tensors[spec.name], file.read(spec.name)) for spec in base.layout.tensors)
    with torch.no_grad():
        logits = network(preprocess(torch.zeros((2, 3, size, size), dtype=torch.uint8), base.input))
    assert logits.shape == (2, 3)
    assert not network.training
    assert base.trainable_layout.by_name.keys() == dict(network.named_parameters()).keys()
    assert base.recipe.head_rate_factor == (0 if architecture in ("swin_t", "vit_b_32") else 6)
    assert base.recipe.learning_rate == (3e-4 if batchnorm_modules(network) else 5e-5)
    head = network.get_submodule(base.head)
    assert isinstance(head, nn.Linear)
    assert (head.in_features, head.out_features) == (base.features, len(CLASSES))


def test_network_without_a_linear_head_is_refused(tmp_path):
    with pytest.raises(UsageError, match="no linear head"):
        create_small_base(tmp_path, architecture="squeezenet1_0")
    assert not any(tmp_path.iterdir())


def test_random_weights_must_be_asked_for(tmp_path):
    with pytest.raises(UsageError, match="--weights random"):
        create_small_base(tmp_path, weights=None)


def test_create_base_keeps_pretrained_backbone_and_reinitializes_head(tmp_path, state):
    torch.save(state, tmp_path / "w.pth")
    tensors = export_tensors(build_model(create_small_base(tmp_path / "base", weights=tmp_path / "w.pth")))
    assert tensors["fc.weight"].shape == (3, 1024)
    assert not tensors["fc.bias"].any()
    backbone = [name for name in tensors if not name.startswith("fc.")]
    assert all(np.array_equal(tensors[name], state[name].numpy()) for name in backbone)


def test_safetensors_and_pth_files_give_identical_base_weights(tmp_path, state):
    torch.save(state, tmp_path / "w.pth")
    save_file(state, tmp_path / "w.safetensors")
    first, second = (
        create_small_base(tmp_path / kind, weights=tmp_path / f"w.{kind}") for kind in ("pth", "safetensors")
    )
    assert (first.path / "base.safetensors").read_bytes() == (second.path / "base.safetensors").read_bytes()
    assert first.pretrained != second.pretrained  # the files' own digests


@pytest.mark.parametrize(
    ("key", "prefix"), [(None, "module."), ("state_dict", "model."), ("model", "module._orig_mod.")]
)
def test_weights_load_from_nested_and_prefixed_training_checkpoint(tmp_path, state, key, prefix):
    wrapped = {prefix + name: tensor for name, tensor in state.items()}
    torch.save({key: wrapped, "epoch": 3} if key else wrapped, tmp_path / "last.ckpt")
    with create_small_base(tmp_path / "base", weights=tmp_path / "last.ckpt").open() as file:
        assert np.array_equal(file.read("conv1.0.weight"), state["conv1.0.weight"].numpy())


def prefixed(prefix, state):
    return {prefix + name: tensor for name, tensor in state.items()}


def shifted(state):
    return {name: tensor + 1 for name, tensor in state.items()}


def without_head(state):
    return {name: tensor for name, tensor in state.items() if not name.startswith("fc.")}


def without_last_child(state):
    network = models.get_model(SMALL_ARCHITECTURE, weights=None)
    network.load_state_dict(state)
    return nn.Sequential(*list(network.children())[:-1])


LOSS_WEIGHTS = {"criterion.weight": torch.ones(4)}
CHECKPOINTS = {
    "lightning with loss weights": lambda state: {"state_dict": prefixed("model.", state) | LOSS_WEIGHTS},
    "loss weights without a prefix": lambda state: state | LOSS_WEIGHTS,
    "backbone and head": lambda state: (
        prefixed("backbone.", without_head(state)) | {"head.weight": torch.ones(2, 1024)}
    ),
    "sequential head": lambda state: without_head(state) | {"fc.1.weight": torch.ones(2, 1024)},
    "timm": lambda state: {"args": argparse.Namespace(lr=1), "state_dict": state, "state_dict_ema": shifted(state)},
    "ema in the state dict": lambda state: prefixed("ema.module.", shifted(state)) | prefixed("net._orig_mod.", state),
    "unusual key": lambda state: {"my_weights": state, "epoch": 3},
    "whole sequential module": without_last_child,
}


@pytest.mark.parametrize("layout", CHECKPOINTS)
def test_backbone_loads_from_common_checkpoint_layouts(tmp_path, state, layout):
    torch.save(CHECKPOINTS[layout](state), tmp_path / "model_best.pth.tar")
    with create_small_base(tmp_path / "base", weights=tmp_path / "model_best.pth.tar").open() as file:
        backbone = [name for name in without_head(state) if state[name].is_floating_point()]
        assert all(np.array_equal(file.read(name), state[name].numpy()) for name in backbone)


def test_checkpoint_with_two_encoders_requires_a_key_and_records_it(tmp_path, state):
    moco = prefixed("encoder_q.", shifted(state)) | prefixed("encoder_k.", state)
    torch.save({"state_dict": moco}, tmp_path / "w.pth")
    with pytest.raises(BaseModelError, match=r"w\.pth#state_dict\.encoder_k"):
        create_small_base(tmp_path / "base", weights=tmp_path / "w.pth")
    base = create_small_base(tmp_path / "base", weights=f"{tmp_path}/w.pth#state_dict.encoder_q")
    assert base.origin.source == "w.pth#state_dict.encoder_q"
    with base.open() as file:
        assert np.array_equal(file.read("conv1.0.weight"), state["conv1.0.weight"].numpy() + 1)


def test_checkpoint_with_extra_blocks_is_rejected(tmp_path, state):
    torch.save(state | {"stage2.9.branch2.0.weight": torch.ones(2)}, tmp_path / "w.pth")
    with pytest.raises(BaseModelError, match=r"unexpected: 1 tensor \(stage2\.9"):
        create_small_base(tmp_path / "base", weights=tmp_path / "w.pth")


def test_checkpoint_with_replaced_multi_layer_classifier_loads(tmp_path, capsys):
    network = models.get_model("mobilenet_v3_small", weights=None)
    network.classifier = nn.Linear(576, 2)
    torch.save(network.state_dict(), tmp_path / "w.pth")
    with create_small_base(
        tmp_path / "base", architecture="mobilenet_v3_small", weights=tmp_path / "w.pth"
    ).open() as file:
        assert np.array_equal(file.read("features.0.0.weight"), network.features[0][0].weight.detach().numpy())
    assert "classifier.0.weight" in capsys.readouterr().out


def test_head_initialization_depends_only_on_the_seed_argument(tmp_path, state):
    torch.save(state, tmp_path / "w.pth")
    torch.manual_seed(1)
    first = create_small_base(tmp_path / "1", weights=tmp_path / "w.pth", seed=5)
    torch.manual_seed(2)
    same_seed = create_small_base(tmp_path / "2", weights=tmp_path / "w.pth", seed=5)
    other_seed = create_small_base(tmp_path / "3", weights=tmp_path / "w.pth", seed=6)
    assert first.digest == same_seed.digest != other_seed.digest


def test_head_initialization_for_seed_0_matches_pinned_values(tmp_path):
    """The same seed must give the same base model on every machine and in every release."""
    head = export_tensors(build_model(create_small_base(tmp_path, seed=0)))["fc.weight"]
    np.testing.assert_allclose(head[0, :3], [-0.00558093, -0.00978299, 0.00874576], atol=1e-7)


def test_build_model_preserves_global_rng_state(tmp_path):
    base = create_small_base(tmp_path)
    torch.manual_seed(3)
    expected = torch.rand(4)
    torch.manual_seed(3)
    build_model(base)
    assert torch.equal(torch.rand(4), expected)


def test_models_built_from_one_base_share_no_tensors(tmp_path):
    base = create_small_base(tmp_path)
    first = build_model(base)
    second = build_model(base)
    before = export_tensors(second)
    with torch.no_grad():
        for tensor in first.state_dict().values():
            tensor.zero_()
    assert all(np.array_equal(before[name], tensor) for name, tensor in export_tensors(second).items())


def test_densenet_weights_with_legacy_names_load(tmp_path):
    state = models.get_model("densenet121", weights=None).state_dict()
    legacy_state = {name.replace(".norm1.", ".norm.1.").replace(".conv2.", ".conv.2."): state[name] for name in state}
    assert legacy_state.keys() != state.keys()
    torch.save(legacy_state, tmp_path / "w.pth")
    tensors = export_tensors(
        build_model(create_small_base(tmp_path / "base", architecture="densenet121", weights=tmp_path / "w.pth"))
    )
    name = "features.denseblock1.denselayer1.norm1.weight"
    assert np.array_equal(tensors[name], state[name].numpy())


def test_position_embeddings_are_interpolated_to_another_size(tmp_path):
    state = models.get_model("vit_b_32", weights=None).state_dict()
    torch.save(state, tmp_path / "w.pth")
    base = create_small_base(tmp_path / "base", architecture="vit_b_32", weights=tmp_path / "w.pth", size=64)
    assert base.layout.by_name["encoder.pos_embedding"].shape == (1, 5, 768)


def test_weights_of_another_architecture_are_rejected(tmp_path, state):
    torch.save(models.get_model("squeezenet1_1", weights=None).state_dict(), tmp_path / "w.pth")
    with pytest.raises(BaseModelError, match="does not fit"):
        create_small_base(tmp_path / "base", weights=tmp_path / "w.pth")
    torch.save({**state, "conv1.0.weight": torch.zeros(1)}, tmp_path / "w.pth")
    with pytest.raises(BaseModelError, match=r"conv1\.0\.weight"):
        create_small_base(tmp_path / "base", weights=tmp_path / "w.pth")


@pytest.mark.parametrize("name", ["w.pth", "w.safetensors"])
@pytest.mark.parametrize("content", [None, b"", b"not weights at all"])
def test_missing_empty_or_invalid_weights_file_is_rejected(tmp_path, name, content):
    if content is not None:
        (tmp_path / name).write_bytes(content)
    with pytest.raises(BaseModelError):
        create_small_base(tmp_path / "base", weights=tmp_path / name)


def test_weights_file_with_pickled_code_is_rejected(tmp_path):
    torch.save({"conv1.0.weight": pytest.fail}, tmp_path / "w.pth")
    with pytest.raises(BaseModelError, match="safely"):
        create_small_base(tmp_path / "base", weights=tmp_path / "w.pth")


def test_list_of_tensors_is_rejected_as_weights(tmp_path):
    torch.save([torch.zeros(2)], tmp_path / "w.pth")
    with pytest.raises(BaseModelError, match="named tensors"):
        create_small_base(tmp_path / "base", weights=tmp_path / "w.pth")


def test_unknown_architecture_error_suggests_closest_name(tmp_path):
    with pytest.raises(UsageError, match="did you mean 'resnet50'"):
        create_small_base(tmp_path, architecture="resnet5O")
    assert {"efficientnet_lite0", "vit_b_16"} <= set(list_architectures())


def test_unsupported_input_size_is_rejected(tmp_path):
    with pytest.raises(UsageError, match="65 pixels"):
        create_small_base(tmp_path, architecture="vit_b_32", size=65)
    with pytest.raises(UsageError, match="choose a size"):
        create_small_base(tmp_path, size=8)


def test_preprocess_matches_torchvision_normalization(tmp_path):
    base = create_small_base(tmp_path)
    images = torch.randint(0, 256, (2, 3, 32, 32), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    preset = models.get_model_weights(SMALL_ARCHITECTURE).DEFAULT.transforms()
    mean, std = (torch.tensor(value).reshape(3, 1, 1) for value in (preset.mean, preset.std))
    torch.testing.assert_close(preprocess(images, base.input), (images / 255 - mean) / std)


def test_load_weights_replaces_weights_and_rejects_mismatched_shapes(tmp_path):
    first = create_small_base(tmp_path / "1", seed=1)
    second = create_small_base(tmp_path / "2", seed=2)
    network = build_model(first)
    expected = export_tensors(build_model(second))
    load_weights(network, second, second.path / "base.safetensors")
    assert all(np.array_equal(expected[name], tensor) for name, tensor in export_tensors(network).items())
    four_class_base = create_small_base(tmp_path / "3", classes=("a", "b", "c", "d"))
    with pytest.raises(WrongLayout, match=r"2 tensors do not match the network, first fc\.bias"):
        load_weights(network, four_class_base, four_class_base.path / "base.safetensors")


def test_min_steps_changes_only_that_field_of_the_recipe(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    options = {"architecture": ARCHITECTURE, "classes": ["a", "b"], "weights": "random", "size": 42}
    default = create_base(tmp_path / "default", **options)
    create_base(tmp_path / "long", min_steps=1234, **options)
    assert BaseModelFolder.load(tmp_path / "long").recipe == replace(default.recipe, min_steps=1234)
