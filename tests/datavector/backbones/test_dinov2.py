"""The DINOv2 backbone: parity with a reference implementation, trainable layers and weight loading."""

import math

import pytest
import torch
from safetensors.torch import save_file
from torch.nn import functional

from datavector.backbones.factory import build_model, preprocess
from datavector.base_creation.create_base import create_base
from datavector.errors import BaseModelError, UsageError
from datavector.training.inference import run_inference
from tests.datavector.training.dinov2 import (
    ARCHITECTURE,
    TINY_SHAPE,
    register_tiny_dinov2,
    small_base,
    transformers_state_dict,
)


@pytest.fixture(autouse=True)
def _register_tiny_dinov2(monkeypatch):
    register_tiny_dinov2(monkeypatch)


def reference_features(state: dict[str, torch.Tensor], images: torch.Tensor) -> torch.Tensor:
    """Compute DINOv2's features as published: the class token and the mean patch token, after the final norm."""

    def linear(name, values):
        return functional.linear(values, state[f"{name}.weight"], state[f"{name}.bias"])

    def norm(name, values):
        return functional.layer_norm(
            values, values.shape[-1:], state[f"{name}.weight"], state[f"{name}.bias"], eps=1e-6
        )

    def project_heads(name, values):
        return linear(name, values).unflatten(-1, (TINY_SHAPE.heads, -1)).transpose(1, 2)

    name = "embeddings.patch_embeddings.projection"
    patches = functional.conv2d(images, state[f"{name}.weight"], state[f"{name}.bias"], stride=14)
    positions = state["embeddings.position_embeddings"]
    side = images.shape[-1] // 14
    pretrained_side = math.isqrt(positions.shape[1] - 1)
    grid = positions[:, 1:].unflatten(1, (pretrained_side, pretrained_side)).permute(0, 3, 1, 2)
    grid = functional.interpolate(grid, (side, side), mode="bicubic", align_corners=False)
    tokens = torch.cat(
        [positions[:, :1] + state["embeddings.cls_token"], torch.zeros(1, side**2, TINY_SHAPE.width)], dim=1
    )
    tokens = tokens.repeat(len(images), 1, 1)
    tokens[:, 1:] = (patches + grid).flatten(2).transpose(1, 2)
    for index in range(TINY_SHAPE.blocks):
        layer = f"encoder.layer.{index}"
        normed = norm(f"{layer}.norm1", tokens)
        query, key, value = (
            project_heads(f"{layer}.attention.attention.{part}", normed) for part in ("query", "key", "value")
        )
        weights = (query @ key.transpose(2, 3) / math.sqrt(query.shape[-1])).softmax(dim=-1)
        attended = linear(f"{layer}.attention.output.dense", (weights @ value).transpose(1, 2).flatten(2))
        tokens = tokens + state[f"{layer}.layer_scale1.lambda1"] * attended
        hidden = functional.gelu(linear(f"{layer}.mlp.fc1", norm(f"{layer}.norm2", tokens)))
        tokens = tokens + state[f"{layer}.layer_scale2.lambda1"] * linear(f"{layer}.mlp.fc2", hidden)
    tokens = norm("layernorm", tokens)
    return torch.cat([tokens[:, 0], tokens[:, 1:].mean(dim=1)], dim=1)


def with_facebookresearch_names(state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Rename the tensors as in https://github.com/facebookresearch/dinov2."""
    renamed_state = {}
    for name, tensor in state.items():
        for old, new in (
            ("embeddings.cls_token", "cls_token"), ("embeddings.mask_token", "mask_token"),
            ("embeddings.position_embeddings", "pos_embed"),
            ("embeddings.patch_embeddings.projection", "patch_embed.proj"),
            ("encoder.layer.", "blocks."), ("layernorm.", "norm."), ("attention.output.dense", "attn.proj"),
            ("layer_scale1.lambda1", "ls1.gamma"), ("layer_scale2.lambda1", "ls2.gamma"),
        ):  # fmt: skip
            name = name.replace(old, new)
        renamed_state[name] = tensor
    for index in range(TINY_SHAPE.blocks):
        for kind in ("weight", "bias"):
            parts = [
                renamed_state.pop(f"blocks.{index}.attention.attention.{part}.{kind}")
                for part in ("query", "key", "value")
            ]
            renamed_state[f"blocks.{index}.attn.qkv.{kind}"] = torch.cat(parts)
    return renamed_state


def create_tiny_base(path, **changes):
    return create_base(path, **{"architecture": ARCHITECTURE, "classes": ("a", "b"), "size": 42, **changes})


@pytest.mark.parametrize("rename", [dict, with_facebookresearch_names], ids=["transformers", "authors"])
def test_dinov2_features_match_reference_implementation(tmp_path, rename):
    state = transformers_state_dict()
    save_file(rename(state), tmp_path / "w.safetensors")
    base = create_tiny_base(tmp_path / "base", weights=tmp_path / "w.safetensors")
    network = build_model(base)
    features = []
    network.heads.register_forward_pre_hook(lambda _, inputs: features.append(inputs[0]))
    images = torch.randint(0, 256, (3, 3, 42, 42), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    preprocessed = preprocess(images, base.input)
    with torch.no_grad():
        network(preprocessed)
        torch.testing.assert_close(features[0], reference_features(state, preprocessed), rtol=0, atol=1e-4)
    assert (base.head, base.features) == ("heads.head", 2 * TINY_SHAPE.width)


def test_pretrained_dinov2_features_match_transformers(tmp_path):
    try:
        base = create_base(tmp_path, classes=("a", "b"), size=126)
    except BaseModelError as error:
        pytest.skip(error.message)
    pattern = torch.arange(3 * 126 * 126) * 7919 % 251
    images = pattern.reshape(1, 3, 126, 126).to(torch.uint8)
    features = run_inference(build_model(base), base, images).features[0]
    expected = torch.tensor([0.335601, 1.280845, 1.236952, 0.468300, 1.035701, -0.062042])  # from transformers 5
    torch.testing.assert_close(features[[0, 100, 383, 384, 500, 767]], expected, rtol=0, atol=1e-4)
    assert (base.origin.licence, base.recipe.noise) == ("apache-2.0", 0.08)


def test_default_recipe_freezes_only_embeddings_and_layer_scale(tmp_path):
    base = create_tiny_base(tmp_path, weights="random")
    frozen = base.layout.by_name.keys() - base.trainable_layout.by_name.keys()
    scales = {f"encoder.layers.encoder_layer_{block}.scale_{branch}" for block in range(3) for branch in (1, 2)}
    assert frozen == {"class_token", "conv_proj.weight", "conv_proj.bias", "encoder.pos_embedding", *scales}


@pytest.mark.parametrize(("mirror", "degrees"), [("none", 12), ("left-right", 12), ("both", 180)])
def test_rotation_is_unrestricted_only_when_both_flips_are_allowed(tmp_path, mirror, degrees):
    assert create_tiny_base(tmp_path, weights="random", mirror=mirror).recipe.augmentation.degrees == degrees


def test_patch_dropout_applies_only_in_training_and_keeps_class_token(tmp_path):
    network = build_model(create_tiny_base(tmp_path, weights="random", size=56))
    images = torch.randn(1, 3, 56, 56).expand(2, -1, -1, -1)
    inputs = []
    network.encoder.layers.register_forward_pre_hook(lambda _, arguments: inputs.append(arguments[0]))
    network(images)
    network.train()(images)
    all_tokens, kept_tokens = inputs
    assert (all_tokens.shape[1], kept_tokens.shape[1]) == (17, 9)
    positions = torch.cdist(kept_tokens, all_tokens).argmin(dim=2)
    assert positions[:, 0].tolist() == [0, 0]
    assert [len(set(row)) for row in positions.tolist()] == [9, 9]


def test_invalid_input_size_raises_usage_error(tmp_path):
    with pytest.raises(
        UsageError, match="40 pixels for dinov2_tiny; give a multiple of 14 from 42 to 1022, such as 224"
    ):
        create_tiny_base(tmp_path, weights="random", size=40)


def test_dinov2_checkpoint_with_register_tokens_is_rejected(tmp_path):
    save_file(
        with_facebookresearch_names(transformers_state_dict()) | {"reg_token": torch.zeros(1, 4, 24)},
        tmp_path / "w.safetensors",
    )
    with pytest.raises(BaseModelError, match=r"unexpected: 1 tensor \(reg_token\)"):
        create_tiny_base(tmp_path / "base", weights=tmp_path / "w.safetensors")


@pytest.mark.parametrize("library", ["transformers", "timm", "authors"])
def test_backbone_loads_from_transformers_timm_and_teacher_checkpoints(tmp_path, library):
    state = transformers_state_dict()
    head = torch.ones(5, 24)
    if library == "transformers":
        saved = {f"dinov2.{name}": tensor for name, tensor in state.items()} | {"classifier.weight": head}
    elif library == "timm":
        saved = with_facebookresearch_names(state) | {"head.weight": head}
    else:
        chunked = {
            name.replace("blocks.", "blocks.0."): tensor for name, tensor in with_facebookresearch_names(state).items()
        }
        saved = {"teacher": {f"backbone.{name}": tensor for name, tensor in chunked.items()} | {"dino_head.w": head}}
    torch.save(saved, tmp_path / "w.pth")
    save_file(state, tmp_path / "w.safetensors")
    loaded, expected = (
        create_tiny_base(tmp_path / kind, weights=tmp_path / f"w.{kind}") for kind in ("pth", "safetensors")
    )
    assert (loaded.path / "base.safetensors").read_bytes() == (expected.path / "base.safetensors").read_bytes()


def test_mismatched_dinov2_weights_are_rejected_and_leave_no_output(tmp_path):
    state = transformers_state_dict()
    del state["encoder.layer.2.norm1.weight"]
    state["embeddings.register_tokens"] = torch.zeros(1, 4, TINY_SHAPE.width)
    save_file(state, tmp_path / "w.safetensors")
    with pytest.raises(BaseModelError, match=r"missing: 1 tensor \(.*ln_1.weight\); unexpected: 1 .*register_tokens"):
        create_tiny_base(tmp_path / "base", weights=tmp_path / "w.safetensors")
    assert [path.name for path in tmp_path.iterdir()] == ["w.safetensors"]


def test_build_model_leaves_no_tensor_uninitialised(tmp_path):
    base = small_base(tmp_path, ("benign", "malignant"))
    network = build_model(base)
    with base.open() as file:
        for name, tensor in (*network.named_parameters(), *network.named_buffers()):
            assert torch.equal(tensor, torch.from_numpy(file.read(name)))
