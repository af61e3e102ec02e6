"""timm backbones: loading weights and their configuration, and the guard against a hostile or incompatible base."""

import json
import sys
from dataclasses import replace

import pytest
import timm
import torch
from safetensors.torch import save_file

from datavector.artifacts.base_model import BaseModelFolder, _description_digest
from datavector.backbones import timm_network
from datavector.backbones.factory import build_model
from datavector.base_creation.create_base import create_base
from datavector.errors import BaseModelError, UsageError
from tests.datavector.backbones.timm_samples import IMAGES, as_transformers_vit, random_model

CLASSES = ("a", "b", "c")
NORMALISATION = {"mean": [0.7, 0.54, 0.66], "std": [0.22, 0.26, 0.21]}


def pre_logits(model, images=IMAGES):
    return model.forward_head(model.forward_features(images), pre_logits=True)


def write_model_folder(folder, state, config):
    folder.mkdir()
    save_file({name: tensor.contiguous() for name, tensor in state.items()}, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def write_timm_folder(folder, name, model, **model_args):
    pretrained_cfg = {"input_size": [3, 32, 32], "license": "cc-by-nc-4.0", **NORMALISATION}
    config = {"architecture": name, "model_args": model_args, "pretrained_cfg": pretrained_cfg}
    return write_model_folder(folder, model.state_dict(), config)


def create_timm_base(tmp_path, name, weights="random", **options):
    return create_base(
        tmp_path / "base", architecture=f"timm/{name}", classes=CLASSES, weights=weights, measured_noise=0, **options
    )


@pytest.fixture(scope="module")
def vit(tmp_path_factory):
    return create_timm_base(tmp_path_factory.mktemp("vit"), "test_vit", size=32, model_args={"depth": 2})


def with_arguments(base, **arguments):
    return replace(base, timm=replace(base.timm, arguments={**base.timm.arguments, **arguments}))


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("test_resnet", {}),
        ("test_convnext", {"drop_path_rate": 0.1}),
        ("test_vit", {"img_size": [32, 32], "depth": 2, "reg_tokens": 2, "global_pool": "avg", "act_layer": "silu"}),
    ],
)
def test_timm_folder_provides_weights_input_size_normalisation_and_licence(tmp_path, name, arguments):
    model = random_model(name, **arguments)
    base = create_timm_base(tmp_path, name, write_timm_folder(tmp_path / "weights", name, model, **arguments))
    torch.testing.assert_close(build_model(base).features(IMAGES), pre_logits(model))
    assert (base.input.size, base.origin.licence) == (32, "cc-by-nc-4.0")
    assert {"mean": list(base.input.mean), "std": list(base.input.std)} == NORMALISATION
    assert (base.head, base.features) == ("head", pre_logits(model).shape[1])


def test_training_checkpoint_uses_timm_default_normalisation_with_warning(tmp_path, capsys):
    model = random_model("test_resnet", num_classes=7)
    state = {f"model.{name}": tensor for name, tensor in model.state_dict().items()}
    torch.save({"state_dict": {**state, "criterion.weight": torch.ones(7)}}, tmp_path / "last.ckpt")
    (tmp_path / "config.json").write_text(json.dumps({"architecture": "resnet50", "pretrained_cfg": NORMALISATION}))
    base = create_timm_base(tmp_path, "test_resnet", tmp_path / "last.ckpt", size=32)
    torch.testing.assert_close(build_model(base).features(IMAGES), pre_logits(model))
    assert (base.input.mean, base.origin.licence) == (model.pretrained_cfg["mean"], "")
    assert "normalisation" in "".join(capsys.readouterr())


def test_weights_file_uses_adjacent_matching_config_json(tmp_path):
    folder = write_timm_folder(tmp_path / "weights", "test_resnet", random_model("test_resnet"))
    base = create_timm_base(tmp_path, "test_resnet", folder / "model.safetensors")
    assert (base.input.size, list(base.input.mean)) == (32, NORMALISATION["mean"])


def test_single_channel_model_accepts_greyscale_rgb_input(tmp_path):
    model = random_model("test_resnet", in_chans=1)
    base = create_timm_base(
        tmp_path, "test_resnet", write_timm_folder(tmp_path / "weights", "test_resnet", model, in_chans=1)
    )
    grey = IMAGES[:, :1]
    torch.testing.assert_close(build_model(base).features(grey.expand(-1, 3, -1, -1)), pre_logits(model, grey))


def test_position_embeddings_are_interpolated_to_another_size(tmp_path):
    model = random_model("test_vit", img_size=64, depth=2, dynamic_img_size=True)
    folder = write_timm_folder(tmp_path / "weights", "test_vit", model, img_size=64, depth=2, dynamic_img_size=True)
    base = create_timm_base(tmp_path, "test_vit", folder, size=32)
    torch.testing.assert_close(build_model(base).features(IMAGES), pre_logits(model))


def test_vit_without_pooling_concatenates_class_token_and_mean_patch_token(tmp_path):
    arguments = {"img_size": 32, "depth": 1, "reg_tokens": 2, "global_pool": "", "act_layer": "silu"}
    model = random_model("test_vit", num_classes=0, mlp_layer=timm.layers.SwiGLUPacked, **arguments)
    folder = write_timm_folder(tmp_path / "weights", "test_vit", model, **arguments)
    base = create_timm_base(tmp_path, "test_vit", folder, model_args={"mlp_layer": "SwiGLUPacked"})
    tokens = model(IMAGES)
    torch.testing.assert_close(build_model(base).features(IMAGES), torch.cat([tokens[:, 0], tokens[:, 3:].mean(1)], 1))


def test_transformers_vit_takes_heads_activation_and_epsilon_from_config(tmp_path):
    dimensions = {"embed_dim": 64, "depth": 2}
    model = random_model(
        "vit_tiny_patch16_224", img_size=32, num_classes=0, num_heads=4, mlp_ratio=2, act_layer="relu",
        norm_layer=lambda width, **_: torch.nn.LayerNorm(width, eps=1e-3), **dimensions,
    )  # fmt: skip
    config = {
        "model_type": "vit", "hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4,
        "hidden_act": "relu", "layer_norm_eps": 1e-3, "image_size": 32, "patch_size": 16,
    }  # fmt: skip
    folder = write_model_folder(tmp_path / "weights", as_transformers_vit(model), config)
    base = create_timm_base(tmp_path, "vit_tiny_patch16_224", folder, model_args=dimensions)
    torch.testing.assert_close(build_model(base).features(IMAGES), model(IMAGES))


@pytest.mark.parametrize(
    ("arguments", "tensor"),
    [
        ({"patch_size": 8}, "patch_embed.proj.weight"),
        ({"reg_tokens": 2}, "reg_token"),
        ({"pre_norm": True}, "norm_pre"),
    ],
)
def test_weights_of_similar_architecture_are_rejected(tmp_path, arguments, tensor):
    save_file(random_model("test_vit", img_size=32, depth=1, **arguments).state_dict(), tmp_path / "other.safetensors")
    with pytest.raises(BaseModelError, match=tensor):
        create_timm_base(tmp_path, "test_vit", tmp_path / "other.safetensors", size=32, model_args={"depth": 1})


@pytest.mark.parametrize(
    ("config", "expected_message"),
    [
        ({"architecture": "resnet50"}, "--architecture timm/resnet50"),
        ({"architecture": "test_resnet", "model_args": {"checkpoint_path": "x.pth"}}, "checkpoint_path"),
        ({"architecture": "test_resnet", "model_args": [1]}, "config.json"),
    ],
)
def test_mismatched_or_invalid_timm_config_is_rejected(tmp_path, config, expected_message):
    with pytest.raises(BaseModelError, match=expected_message):
        create_timm_base(
            tmp_path, "test_resnet", write_model_folder(tmp_path / "weights", {"unused": torch.ones(1)}, config)
        )


@pytest.mark.parametrize(
    ("name", "options", "expected_message"),
    [
        ("resnet_18", {}, "timm/resnet18"),
        ("resnet18.nonsense", {}, "a1_in1k"),
        ("vit_tiny_patch16_224", {"size": 40, "model_args": {"depth": 1}}, "patch size, 16"),
        ("test_resnet", {"model_args": {"reg_tokens": 2}}, "reg_tokens"),
    ],
)
def test_invalid_timm_options_raise_usage_error(tmp_path, name, options, expected_message):
    with pytest.raises(UsageError, match=expected_message):
        create_timm_base(tmp_path, name, **options)


def test_timm_base_records_format_and_required_versions(vit):
    description = json.loads((vit.path / "base.json").read_text())
    assert (description["format"], description["needs"]) == ("datavector-base/11", "0.23.0")
    assert description["timm"]["version"] == timm.__version__


@pytest.fixture
def forbid_create_model(monkeypatch):
    monkeypatch.setattr(timm, "create_model", lambda *_, **__: pytest.fail("timm.create_model was called"))


@pytest.mark.usefixtures("forbid_create_model")
@pytest.mark.parametrize(
    "architecture",
    ["timm/hf-hub:a/b", "timm/hf_hub:a/b", "timm/local-dir:.", "timm/../test_vit", "timm/test_vit\n", "test_vit"],
)
def test_build_model_rejects_hub_ids_and_paths_as_timm_architecture(vit, architecture):
    with pytest.raises(BaseModelError, match="not the name of a timm architecture"):
        build_model(replace(vit, architecture=architecture))


@pytest.mark.usefixtures("forbid_create_model")
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("pretrained", True),
        ("checkpoint_path", "weights.pth"),
        ("pretrained_cfg_overlay", {"file": "weights.pth"}),
        ("cache_dir", "."),
        ("mlp_layer", "set_fused_attn"),
        ("act_layer", ["gelu"]),
        ("depth", 10**6),
        ("depth", True),
        ("mlp_ratio", float("nan")),
    ],
)
def test_build_model_rejects_disallowed_timm_arguments(vit, name, value):
    with pytest.raises(BaseModelError, match=name):
        build_model(with_arguments(vit, **{name: value}))


def test_build_model_rejects_network_above_parameter_limit(vit, monkeypatch):
    monkeypatch.setattr(timm_network, "MAX_PARAMETERS", 2 * vit.layout.elements)
    build_model(vit)
    with pytest.raises(BaseModelError, match="parameters"):
        build_model(with_arguments(vit, depth=64))


def test_timm_version_with_shell_quotes_is_rejected(vit, tmp_path):
    description = json.loads((vit.path / "base.json").read_text())
    description["timm"]["version"] = "1' another-package '"
    (tmp_path / "base.json").write_text(json.dumps({**description, "digest": _description_digest(description)}))
    with pytest.raises(BaseModelError, match="not a version"):
        BaseModelFolder.load_description(tmp_path)


@pytest.mark.parametrize("change", [{"act_layer": "relu"}, {"depth": 3}], ids=["same shapes", "other shapes"])
def test_changed_timm_architecture_error_names_version_to_install(vit, monkeypatch, change):
    create_model = timm.create_model
    monkeypatch.setattr(timm, "create_model", lambda name, **arguments: create_model(name, **arguments | change))
    with pytest.raises(BaseModelError) as raised:
        build_model(replace(vit, timm=replace(vit.timm, version="1.2.3")))
    assert "timm==1.2.3" in raised.value.remedy


def test_unknown_timm_architecture_error_names_version_to_install(vit):
    with pytest.raises(BaseModelError, match=r"future_net.*timm==9\.0"):
        build_model(replace(vit, architecture="timm/future_net", timm=replace(vit.timm, version="9.0")))


def test_missing_timm_error_names_the_pip_extra(vit, monkeypatch):
    monkeypatch.setitem(sys.modules, "timm", None)
    with pytest.raises(BaseModelError, match=r"pip install '\.\[timm\]'"):
        build_model(BaseModelFolder.load(vit.path))


@pytest.mark.parametrize(("name", "size"), [("vit_small_patch14_reg4_dinov2", 224), ("vit_tiny_patch16_384", 384)])
def test_large_pretraining_size_is_never_taken_silently(tmp_path, capsys, name, size):
    assert create_timm_base(tmp_path, name, model_args={"depth": 1}).input.size == size
    assert "--size" in capsys.readouterr().out
