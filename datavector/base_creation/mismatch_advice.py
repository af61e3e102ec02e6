"""Advise which options make a checkpoint fit, from its surplus tensors and the configuration beside it."""

from collections.abc import Mapping
from pathlib import Path

from datavector.artifacts.timm_spec import TIMM_PREFIX, is_timm
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.base_creation.timm_config import ModelConfig, read_model_config
from datavector.checkpoints.tensor_names import Shape
from datavector.errors import BaseModelError

# The argument of timm's vision transformers that adds each optional tensor.
ARGUMENT_BY_TENSOR = {
    "blocks.0.ls1.gamma": "init_values=1e-5",
    "blocks.0.attn.q_norm.weight": "qk_norm=true",
    "fc_norm.weight": "global_pool=avg",
    "norm_pre.weight": "pre_norm=true",
}


def advise(file: Path, architecture: str, expected: Mapping[str, Shape], actual: Mapping[str, Shape]) -> str:
    """Return the remedy for a checkpoint that does not fit an architecture.

    Args:
        expected, actual: the tensors of the network and of the checkpoint, by the network's names.
    """
    try:
        config = read_model_config(file.parent)
    except BaseModelError:
        config = ModelConfig()
    if config.timm_copy:
        return (
            f"use timm's copy of these weights: give --architecture {TIMM_PREFIX}{config.timm_copy} without --weights"
        )
    remedy = f"give weights of {architecture}, or give the checkpoint's own architecture with --architecture"
    if (built_in := _built_in_dinov2(config)) not in ("", architecture):
        return f"{remedy}; the configuration beside it describes --architecture {built_in}"
    described_name = config.name or config.closest_name
    if described_name and architecture.partition(".")[0] != TIMM_PREFIX + described_name:
        return f"{remedy}; the configuration beside it describes --architecture {TIMM_PREFIX}{described_name}"
    if not is_timm(architecture):
        return remedy
    arguments = _missing_arguments(expected, actual)
    if arguments:
        options = " ".join(f"--model-arg {argument}" for argument in arguments)
        return f"add {options}, if the weights' authors build the model so; otherwise {remedy}"
    return f"{remedy}, and the arguments in its model card with --model-arg"


def _built_in_dinov2(config: ModelConfig) -> str:
    """Name the built-in network that a transformers model is; "" if it has registers, SwiGLU or another shape."""
    stated = tuple(map(config.arguments.get, ("embed_dim", "depth", "num_heads", "patch_size", "act_layer")))
    if not config.closest_name.endswith("patch14_dinov2"):
        return ""
    names = {(net.width, net.blocks, net.heads, 14, "gelu"): name for name, net in DINOV2_CONFIGS.items()}
    return next((name for shape, name in names.items() if shape == stated), "")


def _missing_arguments(expected: Mapping[str, Shape], actual: Mapping[str, Shape]) -> list[str]:
    if "pos_embed" not in expected:  # not a vision transformer
        return []
    surplus = actual.keys() - expected.keys()
    arguments = [argument for tensor, argument in ARGUMENT_BY_TENSOR.items() if tensor in surplus]
    if "reg_token" in surplus and len(actual["reg_token"]) == 3:
        arguments.append(f"reg_tokens={actual['reg_token'][1]}")
    if "norm.weight" in surplus and "fc_norm.weight" in expected:
        arguments.append("fc_norm=false")
    return arguments
