"""Read the configuration that timm, transformers or OpenCLIP saved beside weights, as arguments of a timm model."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from datavector.artifacts.timm_spec import ModelArguments
from datavector.backbones.timm_arguments import MLP_LAYER, NORM_EPS, require_allowed
from datavector.base_creation.pretrained import CONFIG_FILE, OPEN_CLIP_FILE
from datavector.errors import BaseModelError, UsageError
from datavector.utils.paths import is_file

# Arguments that do not affect the features at a fixed input size.
IGNORED_ARGUMENTS = frozenset(
    {
        "attn_drop_rate", "drop_block_rate", "drop_path_rate", "drop_rate", "dynamic_img_size", "fix_init",
        "head_init_scale", "num_classes", "patch_drop_rate", "pos_drop_rate", "proj_drop_rate", "strict_img_size",
        "weight_init", "zero_init_last",
    }
)  # fmt: skip
VIT_MODEL_TYPES = ("vit", "vit_mae", "vit_msn")
DINOV2_MODEL_TYPES = ("dinov2", "dinov2_with_registers")
CLIP_MODEL_TYPES = ("clip", "clip_vision_model")
VIT_VARIANTS = {384: "small", 768: "base", 1024: "large"}  # by width
# transformers omits the values of CLIP's `vision_config` that equal these defaults.
CLIP_DEFAULTS = {
    "hidden_act": "quick_gelu", "hidden_size": 768, "image_size": 224, "intermediate_size": 3072,
    "layer_norm_eps": 1e-5, "num_attention_heads": 12, "num_hidden_layers": 12, "patch_size": 32,
}  # fmt: skip
TRANSFORMERS_ACTIVATIONS = {"gelu_new": "gelu_tanh", "gelu_pytorch_tanh": "gelu_tanh", "swish": "silu"}


@dataclass(frozen=True)
class ModelConfig:
    """What the publisher of pretrained weights states about their network. Empty values were not stated.

    Attributes:
        name: the timm architecture that the weights were saved from.
        tag: timm's pretrained tag of the weights.
        closest_name: for a transformers model, a timm architecture that `arguments` turn into the same network.
        timm_copy: for weights that cannot be converted, the architecture under which timm publishes a copy.
        size: side of the input in pretraining, in pixels.
        arguments: allowed keyword arguments of the timm model.
    """

    name: str = ""
    tag: str = ""
    closest_name: str = ""
    timm_copy: str = ""
    size: int = 0
    licence: str = ""
    arguments: ModelArguments = field(default_factory=dict)


def read_model_config(folder: Path) -> ModelConfig:
    """Read a folder's configuration. The result is empty if there is none, or if it is of an unsupported model.

    Raises:
        BaseModelError: a file is damaged, or has arguments that are not allowed.
    """
    config = _read_file(folder / CONFIG_FILE, _from_config_json)
    open_clip = _read_file(folder / OPEN_CLIP_FILE, _from_open_clip)
    # timm's config.json of OpenAI's CLIP names a network with GELU. Only OpenCLIP's file has the true activation.
    return replace(
        config,
        name=config.name or open_clip.name,
        size=config.size or open_clip.size,
        arguments={**open_clip.arguments, **config.arguments},
    )


def _read_file(file: Path, parse: Callable[[Mapping[str, Any]], ModelConfig]) -> ModelConfig:
    if not is_file(file):
        return ModelConfig()
    try:
        config = parse(json.loads(file.read_bytes()))
        require_allowed(config.arguments)
    except UsageError as error:
        raise BaseModelError(f"{file}: {error.message}", remedy=error.remedy) from error
    except (ValueError, TypeError, LookupError, AttributeError, ArithmeticError) as error:
        raise BaseModelError(
            f"{file} does not describe a model ({type(error).__name__}: {error})",
            remedy="download it again, or remove it to use timm's defaults for the architecture",
        ) from error
    return config


def _from_config_json(content: Mapping[str, Any]) -> ModelConfig:
    model_type = content.get("model_type")
    if model_type in CLIP_MODEL_TYPES:
        return _from_transformers({**CLIP_DEFAULTS, **content.get("vision_config", content), "model_type": model_type})
    if model_type in (*VIT_MODEL_TYPES, *DINOV2_MODEL_TYPES):
        return _from_transformers(content)
    if model_type == "dinov3_vit" and content.get("hidden_size") in VIT_VARIANTS:
        variant = VIT_VARIANTS[content["hidden_size"]] + ("_plus" if content.get("use_gated_mlp") else "")
        return ModelConfig(timm_copy=f"vit_{variant}_patch16_dinov3")
    return _from_timm(content) if "architecture" in content else ModelConfig()


def _from_open_clip(content: Mapping[str, Any]) -> ModelConfig:
    model_cfg = content.get("model_cfg", {})
    vision_cfg = model_cfg.get("vision_cfg", {})
    name = (vision_cfg.get("timm_model_name") or "").partition(".")[0]
    arguments = {}
    if name and vision_cfg.get("timm_pool") in ("avg", "map", "max", "token"):
        arguments["global_pool"] = vision_cfg["timm_pool"]
    is_own_vit = not name and not isinstance(vision_cfg.get("layers"), list)  # a ResNet has a list of stages
    if is_own_vit and model_cfg.get("quick_gelu"):  # for other image encoders, it describes only the text encoder
        arguments["act_layer"] = "quick_gelu"
    return ModelConfig(name=name, size=int(_side(vision_cfg.get("image_size", 0))), arguments=arguments)


def _from_timm(content: Mapping[str, Any]) -> ModelConfig:
    pretrained_cfg = content.get("pretrained_cfg", content)  # before timm 0.9, the fields were at the top level
    arguments = {
        name: _side(value) if name in ("img_size", "patch_size", "window_size") else value
        for name, value in (content.get("model_args") or {}).items()
        if name not in IGNORED_ARGUMENTS and value is not None
    }
    channels, *sides = pretrained_cfg.get("input_size") or (3, 0)
    if channels != 3:
        arguments.setdefault("in_chans", channels)
    return ModelConfig(
        name=content["architecture"].partition(".")[0],
        tag=str(pretrained_cfg.get("tag") or ""),
        size=int(arguments.get("img_size") or max(sides)),
        licence=str(pretrained_cfg.get("license") or ""),
        arguments=arguments,
    )


def _from_transformers(content: Mapping[str, Any]) -> ModelConfig:
    """Translate the configuration of transformers' ViT, DINOv2 or CLIP image encoder."""
    width = content["hidden_size"]
    is_dinov2 = content["model_type"] in DINOV2_MODEL_TYPES
    activation = content.get("hidden_act", "gelu")
    arguments = {
        "act_layer": TRANSFORMERS_ACTIVATIONS.get(activation, activation),
        "embed_dim": width,
        NORM_EPS: content.get("layer_norm_eps", 1e-6 if is_dinov2 else 1e-12),
        "num_heads": content["num_attention_heads"],
        "patch_size": _side(content["patch_size"]),
        "qkv_bias": content.get("qkv_bias", True),
    }
    if "num_hidden_layers" in content:
        arguments["depth"] = content["num_hidden_layers"]
    if content.get("num_channels", 3) != 3:
        arguments["in_chans"] = content["num_channels"]
    if is_dinov2:
        arguments |= _dinov2_arguments(content)
    else:
        arguments["mlp_ratio"] = content["intermediate_size"] / width
    return ModelConfig(closest_name=_closest_name(content), size=int(_side(content["image_size"])), arguments=arguments)


def _dinov2_arguments(content: Mapping[str, Any]) -> dict[str, Any]:
    mlp_ratio = content.get("mlp_ratio", 4)
    arguments = {"init_values": 1e-5, "mlp_ratio": mlp_ratio}  # any value creates the LayerScale tensors
    if content.get("use_swiglu_ffn"):
        # SwiGLU has two thirds of the hidden features, rounded up to a multiple of 8. timm counts both of its halves.
        width = content["hidden_size"]
        hidden_features = (int(width * mlp_ratio * 2 / 3) + 7) // 8 * 8
        arguments |= {"act_layer": "silu", MLP_LAYER: "SwiGLUPacked", "mlp_ratio": 2 * hidden_features / width}
    if content.get("num_register_tokens"):
        arguments |= {"no_embed_class": True, "reg_tokens": content["num_register_tokens"]}
    return arguments


def _closest_name(content: Mapping[str, Any]) -> str:
    variant = VIT_VARIANTS.get(content["hidden_size"], "base")
    if content["model_type"] in DINOV2_MODEL_TYPES:
        return f"vit_{variant}_patch14_{'reg4_' if content.get('num_register_tokens') else ''}dinov2"
    if content["model_type"] in CLIP_MODEL_TYPES:
        return "vit_large_patch14_clip_224" if variant == "large" else "vit_base_patch16_clip_224"
    return f"vit_{variant}_patch16_224"


def _side(value: Any) -> Any:
    """Return the side of a square that is given as [side, side], and any other value unchanged."""
    is_square = isinstance(value, list) and len(value) == 2 and value[0] == value[1]
    return value[0] if is_square else value
