"""The allowlist of what a base model may pass to `timm.create_model`.

A base model comes from the aggregator, and `timm.create_model` can read files and download: through the name
(`hf-hub:`, `local-dir:`) and through arguments (`pretrained`, `pretrained_cfg`, `checkpoint_path`). So a name must be a
plain identifier, and an argument must be listed here, with a bounded number, a boolean or one of a few fixed words.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from datavector.artifacts.timm_spec import ModelArguments
from datavector.errors import UsageError

ARCHITECTURE_PATTERN = re.compile(r"timm/(?P<name>\w+)(\.(?P<tag>[\w-]+))?", re.ASCII)
NORM_EPS = "norm_eps"  # the epsilon of every LayerNorm; DataVector sets it, because few timm models take it
MLP_LAYER = "mlp_layer"  # the name of a class in `timm.layers`


@dataclass(frozen=True)
class _Allowed:
    """The values that one argument may have."""

    description: str
    contains: Callable[[object], bool]


def _integer(low: int, high: int) -> _Allowed:
    return _Allowed(f"an integer from {low} to {high}", lambda value: type(value) is int and low <= value <= high)


def _number(low: float, high: float) -> _Allowed:
    def contains(value: object) -> bool:
        return isinstance(value, int | float) and not isinstance(value, bool) and low <= value <= high

    return _Allowed(f"a number from {low:g} to {high:g}", contains)


def _one_of(*words: str) -> _Allowed:
    return _Allowed(f"one of {', '.join(map(repr, words))}", lambda value: value in words)


_BOOLEAN = _Allowed("true or false", lambda value: isinstance(value, bool))

ALLOWED_ARGUMENTS = {
    "act_layer": _one_of("gelu", "gelu_tanh", "quick_gelu", "relu", "silu"),
    "class_token": _BOOLEAN,
    "depth": _integer(1, 64),
    "dynamic_img_pad": _BOOLEAN,
    "embed_dim": _integer(1, 4096),
    "fc_norm": _BOOLEAN,
    "final_norm": _BOOLEAN,
    "global_pool": _one_of("", "avg", "avgmax", "catavgmax", "map", "max", "token"),
    "img_size": _integer(32, 1024),
    "in_chans": _Allowed("1 or 3", lambda value: type(value) is int and value in (1, 3)),
    "init_values": _number(0, 10),
    "ls_init_value": _number(0, 10),
    MLP_LAYER: _one_of("GluMlp", "Mlp", "SwiGLU", "SwiGLUPacked"),
    "mlp_ratio": _number(0.1, 16),
    "no_embed_class": _BOOLEAN,
    NORM_EPS: _number(1e-12, 1e-2),
    "num_heads": _integer(1, 64),
    "output_stride": _integer(8, 32),
    "patch_size": _integer(4, 64),
    "pre_norm": _BOOLEAN,
    "proj_bias": _BOOLEAN,
    "qk_norm": _BOOLEAN,
    "qkv_bias": _BOOLEAN,
    "reg_tokens": _integer(0, 64),
    "window_size": _integer(2, 64),
}


def parse_architecture(architecture: str) -> tuple[str, str]:
    """Split timm/NAME.TAG into the model's name and its pretrained tag, which may be "".

    Raises:
        UsageError: the name is not a plain identifier.
    """
    match = ARCHITECTURE_PATTERN.fullmatch(architecture)
    if match is None:
        raise UsageError(
            f"{architecture!r} is not the name of a timm architecture",
            remedy="create the base model with a plain name, such as --architecture timm/resnet50, and give a "
            "repository or path with --weights",
        )
    return match["name"], match["tag"] or ""


def require_allowed(arguments: ModelArguments) -> None:
    """Raise UsageError unless every argument is in ALLOWED_ARGUMENTS, with an allowed value."""
    for name, value in arguments.items():
        allowed = ALLOWED_ARGUMENTS.get(name)
        if allowed is None:
            raise UsageError(
                f"the timm argument {name!r} is not allowed",
                remedy=f"create the base model without it; allowed are {', '.join(ALLOWED_ARGUMENTS)}",
            )
        if not allowed.contains(value):
            raise UsageError(
                f"the timm argument {name} is {value!r:.80}", remedy=f"create the base model with {allowed.description}"
            )
