"""Read the `config.json` that timm or transformers saved beside pretrained weights, as arguments of a timm model."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from datavector.artifacts.timm_spec import ModelArguments
from datavector.backbones.timm_arguments import MLP_LAYER, NORM_EPS, require_allowed
from datavector.errors import BaseModelError, UsageError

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
VIT_VARIANTS = {192: "tiny", 384: "small", 768: "base", 1024: "large", 1280: "huge", 1536: "giant"}  # by width
TRANSFORMERS_ACTIVATIONS = {"gelu_new": "gelu_tanh", "gelu_pytorch_tanh": "gelu_tanh", "swish": "silu"}


@dataclass(frozen=True)
class ModelConfig:
    """What the publisher of pretrained weights states about their network. Empty values were not stated.

    Attributes:
        name: the timm architecture that the weights were saved from.
        closest_name: for a transformers model, the timm architecture that usually has its dimensions.
        size: side of the input in pretraining, in pixels.
        arguments: allowed keyword arguments of the timm model.
    """

    name: str = ""
    closest_name: str = ""
    size: int = 0
    licence: str = ""
    arguments: ModelArguments = field(default_factory=dict)


def read_model_config(file: Path) -> ModelConfig:
    """Read a `config.json`. The result is empty if the file is missing, or is from neither timm nor a supported ViT.

    Raises:
        BaseModelError: the file is damaged, or has arguments that are not allowed.
    """
    if not file.is_file():
        return ModelConfig()
    try:
        content = json.loads(file.read_bytes())
        if content.get("model_type") in (*VIT_MODEL_TYPES, *DINOV2_MODEL_TYPES):
            config = _from_transformers(content)
        elif "architecture" in content:
            config = _from_timm(content)
        else:
            return ModelConfig()
        require_allowed(config.arguments)
    except UsageError as error:
        raise BaseModelError(f"{file}: {error.message}", remedy=error.remedy) from error
    except (ValueError, TypeError, LookupError, AttributeError, ArithmeticError) as error:
        raise BaseModelError(
            f"{file} does not describe a model ({type(error).__name__}: {error})",
            remedy="download it again, or remove it to use timm's defaults for the architecture",
        ) from error
    return config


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
        size=int(arguments.get("img_size") or max(sides)),
        licence=str(pretrained_cfg.get("license") or ""),
        arguments=arguments,
    )


def _from_transformers(content: Mapping[str, Any]) -> ModelConfig:
    """Translate the settings that the tensors' shapes do not reveal, and those for which timm has no names."""
    width = content["hidden_size"]
    is_dinov2 = content["model_type"] in DINOV2_MODEL_TYPES
    activation = content.get("hidden_act", "gelu")
    arguments = {
        "act_layer": TRANSFORMERS_ACTIVATIONS.get(activation, activation),
        NORM_EPS: content.get("layer_norm_eps", 1e-6 if is_dinov2 else 1e-12),
        "num_heads": content["num_attention_heads"],
        "qkv_bias": content.get("qkv_bias", True),
    }
    if content.get("num_channels", 3) != 3:
        arguments["in_chans"] = content["num_channels"]
    if not is_dinov2:
        arguments["mlp_ratio"] = content["intermediate_size"] / width
    elif content.get("use_swiglu_ffn"):
        arguments |= {"act_layer": "silu", MLP_LAYER: "SwiGLUPacked"}

    suffix = "224"
    if is_dinov2:
        suffix = "reg4_dinov2" if content.get("num_register_tokens") else "dinov2"
    closest_name = ""
    if width in VIT_VARIANTS:
        closest_name = f"vit_{VIT_VARIANTS[width]}_patch{_side(content['patch_size'])}_{suffix}"
    return ModelConfig(closest_name=closest_name, size=int(_side(content["image_size"])), arguments=arguments)


def _side(value: Any) -> Any:
    """Return the side of a square that is given as [side, side], and any other value unchanged."""
    is_square = isinstance(value, list) and len(value) == 2 and value[0] == value[1]
    return value[0] if is_square else value
