"""Downloads from the Hub, and the manual's foundation models as small stand-ins in their published layouts."""

import argparse
import json
import re
from threading import Thread

import pytest
import torch
from huggingface_hub import close_session, constants
from safetensors.torch import save_file

from datavector.backbones import timm_network
from datavector.backbones.factory import IMAGENET_MEAN, IMAGENET_STD, build_model
from datavector.base_creation.create_base import create_base
from datavector.base_creation.pretrained import find_weights
from datavector.errors import BaseModelError, UsageError
from tests.datavector.backbones.timm_samples import IMAGES, as_transformers_vit, random_model
from tests.peers.model_hub import COMMIT, ModelHub

SMALL_VIT_ARGS = {"embed_dim": 64, "depth": 2, "num_heads": 2, "img_size": 32}
SMALL_TRANSFORMERS_CONFIG = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "image_size": 32}
CLIP_MEAN = (0.48145466, 0.4578275, 0.40821073)
CLIP_STD = (0.26862954, 0.26130258, 0.27577711)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    server = ModelHub(tmp_path / "repository")
    server.folder.mkdir()
    (server.folder / "README.md").write_text("license: mit")
    monkeypatch.setattr(constants, "ENDPOINT", server.url)
    monkeypatch.setattr(
        constants, "HUGGINGFACE_CO_URL_TEMPLATE", server.url + "/{repo_id}/resolve/{revision}/{filename}"
    )
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(tmp_path / "token"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.delenv("HF_TOKEN", raising=False)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    close_session()  # the next session reads the environment
    Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    yield server
    close_session()
    server.shutdown()
    server.server_close()


def write_json(hub, name, content):
    (hub.folder / name).write_text(json.dumps(content))


def create_from_hub(hub, name, weights="lab/model", **model_args):
    folder = hub.folder.with_name("base")
    return create_base(
        folder, architecture=f"timm/{name}", classes="ab", weights=weights, model_args=model_args, measured_noise=0
    )


def assert_features_and_normalisation(base, features, mean, std):
    torch.testing.assert_close(build_model(base).features(IMAGES), features)
    assert (base.input.mean, base.input.std) == (mean, std)


def rename_tensors(state, renames):
    for pattern, replacement in renames.items():
        state = {re.sub(pattern, replacement, name): tensor for name, tensor in state.items()}
    return state


@pytest.mark.parametrize("token", ["", "token-without-access"])
def test_gated_repository_error_names_hf_token(hub, monkeypatch, token):
    hub.token = "granted"
    (hub.folder / "pytorch_model.bin").write_bytes(b"weights")
    monkeypatch.setenv("HF_TOKEN", token)
    with pytest.raises(BaseModelError, match=r"gated.*request access.*HF_TOKEN"):
        find_weights("dinov2_small", "lab/model")
    monkeypatch.setenv("HF_TOKEN", "granted")
    assert find_weights("dinov2_small", "lab/model").file.read_bytes() == b"weights"


@pytest.mark.parametrize(
    "names",
    [
        ["model.safetensors", "pytorch_model.bin", "open_clip_model.safetensors"],
        ["open_clip_model.safetensors", "open_clip_pytorch_model.bin"],
        ["retina[1].pth", "training_args.bin"],
    ],
)
def test_only_the_preferred_checkpoint_is_downloaded(hub, names):
    for name in names:
        (hub.folder / name).write_text(name)
    weights = find_weights("dinov2_small", "hf-hub:lab/model#teacher")
    assert (weights.file.read_text(), weights.key) == (names[0], "teacher")
    assert weights.origin.source == f"https://huggingface.co/lab/model/tree/{COMMIT}#teacher"
    assert hub.downloads == ["README.md", names[0]]


def test_shards_are_downloaded_as_the_index_lists_them(hub):
    for name in ("a", "b", "unlisted"):
        save_file({name: torch.ones(1)}, hub.folder / f"{name}.safetensors")
    write_json(hub, "model.safetensors.index.json", {"weight_map": {"a": "a.safetensors", "b": "b.safetensors"}})
    assert find_weights("dinov2_small", "lab/model").open_checkpoint().tensors.keys() == {"a", "b"}
    assert "unlisted.safetensors" not in hub.downloads


def test_ambiguous_repository_error_lists_checkpoints_without_downloading(hub):
    for name in ("fundus.pth", "oct.pth"):
        (hub.folder / name).touch()
    with pytest.raises(BaseModelError, match=r"lab/model has several.*fundus\.pth.*oct\.pth"):
        find_weights("dinov2_small", "lab/model")
    assert not hub.downloads


def test_timeout_of_years_does_not_stop_a_download(hub, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 1_500_000_000)
    (hub.folder / "retina.pth").write_bytes(b"weights")
    assert find_weights("dinov2_small", "lab/model").file.read_bytes() == b"weights"


def test_cached_weights_load_offline(hub, monkeypatch):
    (hub.folder / "retina.pth").write_bytes(b"weights")
    online = find_weights("dinov2_small", "lab/model")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    offline = find_weights("dinov2_small", "lab/model")
    assert (offline.file, offline.origin) == (online.file, online.origin)


def test_size_limit_is_checked_before_the_weights_are_downloaded(hub, monkeypatch):
    monkeypatch.setattr(timm_network, "MAX_PARAMETERS", 200_000)
    (hub.folder / "model.safetensors").write_bytes(b"weights")
    write_json(hub, "config.json", {"architecture": "test_vit", "model_args": {"depth": 64}})
    with pytest.raises(UsageError, match="more than 200,000 parameters"):
        create_from_hub(hub, "test_vit")
    assert sorted(hub.downloads) == ["README.md", "config.json"]


def test_uni_loads_with_the_arguments_of_its_model_card(hub):
    model = random_model(
        "vit_large_patch16_224", num_classes=0, init_values=1e-5, dynamic_img_size=True, **SMALL_VIT_ARGS
    )
    torch.save(model.state_dict(), hub.folder / "pytorch_model.bin")
    pretrained_cfg = {"tag": "uni_mass100k", "mean": IMAGENET_MEAN, "std": IMAGENET_STD}
    write_json(hub, "config.json", {"architecture": "vit_large_patch16_224", "pretrained_cfg": pretrained_cfg})
    with pytest.raises(BaseModelError, match="add --model-arg init_values=1e-5"):
        create_from_hub(hub, "vit_large_patch16_224", **SMALL_VIT_ARGS)
    base = create_from_hub(
        hub, "vit_large_patch16_224", "hf-hub:lab/model", init_values=1e-5, dynamic_img_size=True, **SMALL_VIT_ARGS
    )
    assert_features_and_normalisation(base, model(IMAGES), IMAGENET_MEAN, IMAGENET_STD)


@pytest.mark.parametrize("name", ["vit_large_patch14_dinov2", "vit_large_patch16_224"])
def test_phikon_v2_takes_patch_size_width_and_depth_from_its_config(hub, name):
    model = random_model("vit_large_patch14_dinov2", patch_size=16, **SMALL_VIT_ARGS)
    renames = {
        r"^vit\.": "", r"ls(\d)\.gamma": r"layer_scale\1.lambda1", "layernorm_before": "norm1",
        "layernorm_after": "norm2",
    }  # fmt: skip
    save_file(rename_tensors(as_transformers_vit(model), renames), hub.folder / "model.safetensors")
    write_json(hub, "config.json", {"model_type": "dinov2", "patch_size": 16, **SMALL_TRANSFORMERS_CONFIG})
    write_json(hub, "preprocessor_config.json", {"image_mean": IMAGENET_MEAN, "image_std": IMAGENET_STD})
    assert_features_and_normalisation(create_from_hub(hub, name), model(IMAGES), IMAGENET_MEAN, IMAGENET_STD)


@pytest.mark.parametrize("pooling", ["token", "avg"])
def test_retfound_mae_loads_without_its_decoder(hub, pooling):
    encoder = random_model("vit_large_patch16_224", num_classes=0, **SMALL_VIT_ARGS)
    decoder = {name: torch.ones(1, 1, 8) for name in ("mask_token", "decoder_pos_embed", "decoder_embed.weight")}
    torch.save({"model": encoder.state_dict() | decoder, "args": argparse.Namespace()}, hub.folder / "RETFound.pth")
    expected = encoder(IMAGES)
    if pooling == "avg":  # the authors' default: a new LayerNorm after the mean of the patch tokens
        encoder.norm = torch.nn.Identity()
        patch_tokens = encoder.forward_features(IMAGES)[:, 1:]
        expected = torch.nn.functional.layer_norm(patch_tokens.mean(dim=1), (64,), eps=1e-6)
    base = create_from_hub(hub, "vit_large_patch16_224.mae", global_pool=pooling, **SMALL_VIT_ARGS)
    assert_features_and_normalisation(base, expected, IMAGENET_MEAN, IMAGENET_STD)


def test_fine_tuned_mae_error_names_average_pooling(hub):
    model = random_model("vit_large_patch16_224", num_classes=0, global_pool="avg", **SMALL_VIT_ARGS)
    torch.save({"model": model.state_dict()}, hub.folder / "checkpoint-best.pth")
    with pytest.raises(BaseModelError, match="add --model-arg global_pool=avg"):
        create_from_hub(hub, "vit_large_patch16_224.mae", **SMALL_VIT_ARGS)
    base = create_from_hub(hub, "vit_large_patch16_224.mae", global_pool="avg", **SMALL_VIT_ARGS)
    assert_features_and_normalisation(base, model(IMAGES), IMAGENET_MEAN, IMAGENET_STD)


def test_retfound_dinov2_loads_the_teacher_backbone(hub):
    model_args = {**SMALL_VIT_ARGS, "img_size": 42}
    model = random_model("vit_large_patch14_dinov2", **model_args)
    teacher = rename_tensors(model.state_dict() | {"mask_token": torch.ones(1, 64)}, {"^": "backbone."})
    torch.save({"teacher": teacher | {"dino_head.mlp.0.weight": torch.ones(8, 64)}}, hub.folder / "RETFound.pth")
    base = create_from_hub(hub, "vit_large_patch14_dinov2", **model_args)
    images = timm_network.probe_images(2, 42)
    torch.testing.assert_close(build_model(base).features(images), model(images))
    assert (base.input.mean, base.input.std) == (IMAGENET_MEAN, IMAGENET_STD)


@pytest.mark.parametrize(
    ("preprocess_cfg", "std"), [({"mean": CLIP_MEAN, "std": [0.1, 0.2, 0.3]}, (0.1, 0.2, 0.3)), ({}, CLIP_STD)]
)
def test_biomedclip_gets_the_open_clip_normalisation(hub, preprocess_cfg, std):
    trunk = random_model("vit_base_patch16_224", num_classes=0, **SMALL_VIT_ARGS)
    state = rename_tensors(trunk.state_dict(), {"^": "visual.trunk."}) | {"visual.head.proj.weight": torch.ones(8, 64)}
    torch.save(state, hub.folder / "open_clip_pytorch_model.bin")
    model_cfg = {"vision_cfg": {"timm_model_name": "vit_base_patch16_224", "timm_pool": "", "image_size": 224}}
    write_json(hub, "open_clip_config.json", {"model_cfg": model_cfg, "preprocess_cfg": preprocess_cfg})
    with pytest.raises(BaseModelError, match="give --architecture timm/vit_base_patch16_224"):
        create_from_hub(hub, "vit_base_patch16_clip_224", **SMALL_VIT_ARGS)
    assert_features_and_normalisation(
        create_from_hub(hub, "vit_base_patch16_224", **SMALL_VIT_ARGS), trunk(IMAGES), CLIP_MEAN, std
    )


@pytest.fixture(scope="module")
def clip():
    return random_model("vit_base_patch16_clip_quickgelu_224", num_classes=0, **SMALL_VIT_ARGS)


@pytest.mark.parametrize("name", ["vit_base_patch16_clip_quickgelu_224.openai", "vit_base_patch16_clip_224.openai"])
def test_openai_clip_uses_quick_gelu_under_both_names(hub, clip, name):
    renames = {
        "patch_embed.proj": "conv1", "pos_embed": "positional_embedding", "cls_token": "class_embedding",
        "^blocks": "transformer.resblocks", "norm_pre": "ln_pre", r"^norm\.": "ln_post.", "norm": "ln_",
        r"qkv\.": "in_proj_", "attn.proj": "attn.out_proj", "fc1": "c_fc", "fc2": "c_proj", "^": "visual.",
    }  # fmt: skip
    state = {name: tensor.squeeze() for name, tensor in rename_tensors(clip.state_dict(), renames).items()}
    save_file(state | {"visual.proj": torch.ones(64, 8)}, hub.folder / "open_clip_model.safetensors")
    write_json(hub, "config.json", {"architecture": "vit_base_patch16_clip_224", "pretrained_cfg": {"tag": "openai"}})
    write_json(hub, "open_clip_config.json", {"model_cfg": {"quick_gelu": True, "vision_cfg": {"layers": 2}}})
    assert_features_and_normalisation(
        create_from_hub(hub, name, None, **SMALL_VIT_ARGS), clip(IMAGES), CLIP_MEAN, CLIP_STD
    )


def test_gelu_clip_weights_are_rejected_for_quick_gelu_architecture(hub):
    (hub.folder / "model.safetensors").touch()
    config = {"architecture": "vit_base_patch16_clip_224", "pretrained_cfg": {"tag": "openai_ft_in1k"}}
    write_json(hub, "config.json", config)
    with pytest.raises(BaseModelError, match="give --architecture timm/vit_base_patch16_clip_224"):
        create_from_hub(hub, "vit_base_patch16_clip_quickgelu_224", **SMALL_VIT_ARGS)


def test_resnet_clip_ignores_the_activation_of_its_text_encoder(hub):
    model = random_model("test_resnet", num_classes=0)
    save_file(model.state_dict(), hub.folder / "open_clip_model.safetensors")
    vision_cfg = {"layers": [3, 4, 6, 3], "image_size": 32}
    write_json(hub, "open_clip_config.json", {"model_cfg": {"quick_gelu": True, "vision_cfg": vision_cfg}})
    assert_features_and_normalisation(create_from_hub(hub, "test_resnet"), model(IMAGES), CLIP_MEAN, CLIP_STD)


def test_transformers_clip_loads_its_image_encoder(hub, clip):
    renames = {
        r"^vit\.": "vision_model.", "cls_token": "class_embedding", "position_embeddings": "position_embedding.weight",
        "patch_embeddings.projection": "patch_embedding", "norm_pre": "pre_layrnorm",
        r"\.layernorm\.": ".post_layernorm.", r"\.layer\.": ".layers.", "layernorm_before": "layer_norm1",
        "layernorm_after": "layer_norm2", r"attention\.attention\.(.)\w+": r"self_attn.\1_proj",
        "attention.output.dense": "self_attn.out_proj", "intermediate.dense": "mlp.fc1", "output.dense": "mlp.fc2",
    }  # fmt: skip
    state = {name: tensor.squeeze() for name, tensor in rename_tensors(as_transformers_vit(clip), renames).items()}
    torch.save(state, hub.folder / "pytorch_model.bin")
    vision_config = {**SMALL_TRANSFORMERS_CONFIG, "patch_size": 16, "intermediate_size": 256}
    write_json(hub, "config.json", {"model_type": "clip", "vision_config": vision_config})
    assert_features_and_normalisation(
        create_from_hub(hub, "vit_base_patch16_clip_224"), clip(IMAGES), CLIP_MEAN, CLIP_STD
    )


DINOV2_BASE = {
    "model_type": "dinov2", "hidden_size": 768, "num_hidden_layers": 12, "num_attention_heads": 12, "patch_size": 14,
    "image_size": 518,
}  # fmt: skip


@pytest.mark.parametrize(
    ("config", "advice"),
    [
        (DINOV2_BASE, "describes --architecture dinov2_base"),
        (DINOV2_BASE | {"num_register_tokens": 4}, "describes --architecture timm/vit_base_patch14_reg4_dinov2"),
        ({"architecture": "vit_large_patch16_224"}, "describes --architecture timm/vit_large_patch16_224"),
        ({"model_type": "dinov3_vit", "hidden_size": 384}, "timm/vit_small_patch16_dinov3 without --weights"),
    ],
)
def test_mismatch_error_names_the_architecture_from_the_config(hub, tmp_path, config, advice):
    save_file({"cls_token": torch.ones(1, 1, 8)}, hub.folder / "model.safetensors")
    write_json(hub, "config.json", config)
    with pytest.raises(BaseModelError, match=advice):
        create_base(tmp_path / "base", architecture="squeezenet1_1", classes="ab", weights="lab/model")


def test_token_without_the_gated_scope_is_not_called_a_bad_connection(hub, monkeypatch):
    (hub.folder / "pytorch_model.bin").write_bytes(b"weights")
    monkeypatch.setenv("HF_TOKEN", "without-gated-scope")
    with pytest.raises(BaseModelError, match=r"\(Please enable access to gated repositories\).*HF_TOKEN"):
        find_weights("dinov2_small", "lab/model")
