"""Resolve `--architecture timm/NAME` and `--weights` to a pretrained classifier and its preprocessing.

Tests: tests/datavector/backbones/test_timm.py, tests/datavector/base_creation/test_foundation_models.py.
"""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from datavector.artifacts.base_model import DEFAULT_INPUT_PIXELS, Input
from datavector.artifacts.timm_spec import TIMM_PREFIX, ModelArguments, TimmSpec
from datavector.backbones.timm_arguments import parse_architecture, require_allowed
from datavector.backbones.timm_network import (
    TimmClassifier,
    compute_probe_features,
    create_classifier,
    import_timm,
    require_known,
)
from datavector.base_creation.load_pretrained import load_pretrained
from datavector.base_creation.noise_level import calibrate_batchnorm
from datavector.base_creation.pretrained import (
    PREPROCESSOR_FILE,
    PretrainedWeights,
    locate_weights,
    with_folder_metadata,
)
from datavector.base_creation.timm_config import IGNORED_ARGUMENTS, ModelConfig, read_model_config
from datavector.checkpoints.locate import STANDARD_FILES
from datavector.errors import BaseModelError, UsageError
from datavector.utils.console import print_line


@dataclass(frozen=True)
class PretrainedTimm:
    """A timm classifier with pretrained weights and an untrained head.

    Attributes:
        input: the size and normalisation that the weights expect.
        sha256: digest of the checkpoint; "" for random weights.
    """

    network: TimmClassifier
    spec: TimmSpec
    input: Input
    weights: PretrainedWeights
    sha256: str


def load_timm(
    architecture: str,
    num_classes: int,
    *,
    source: Path | str | None,
    licence: str,
    size: int | None,
    model_args: ModelArguments,
    seed: int,
) -> PretrainedTimm:
    """Build a timm architecture as the configuration of its weights describes it, and load them.

    Args:
        source: the weights, as for `locate_weights`. Default: those that timm publishes for the architecture and tag.
        size: side of the input, in pixels. Default: the size in pretraining, but for DINOv2 at most 224.
        model_args: arguments of the timm model, which override the configuration's.
    """
    model_args = {name: value for name, value in model_args.items() if name not in IGNORED_ARGUMENTS}
    require_allowed(model_args)
    defaults = _registered_config(architecture)
    if source is None and not defaults.hf_hub_id:
        raise UsageError(f"timm publishes no weights for {architecture}", remedy="give --weights, or --weights random")
    weights = locate_weights(architecture, source or defaults.hf_hub_id, licence)
    weights, config = _read_metadata(weights, architecture)

    arguments = {**config.arguments, **model_args}
    pretraining_size = config.size or max(defaults.input_size[1:])
    size = size or model_args.get("img_size") or _default_size(architecture, pretraining_size)
    if defaults.fixed_input_size or "img_size" in arguments:
        arguments["img_size"] = size
    # Built before the weights are downloaded, because this checks the size limit.
    network = create_classifier(architecture, arguments, num_classes, size, seed=seed)
    if size != pretraining_size and not arguments.get("dynamic_img_pad"):
        _require_whole_patches(network, architecture)

    input_ = Input(size, weights.mean or tuple(defaults.mean), weights.std or tuple(defaults.std))
    sha256 = ""
    if weights.file is None:
        calibrate_batchnorm(network, input_)
    else:
        weights.download()
        sha256 = _load_backbone(network, weights, architecture)
        if weights.mean is None:
            print_line(
                f"warning: no file states the normalisation of {weights.origin.source}, so timm's default for "
                f"{architecture} is used: mean {list(input_.mean)}, std {list(input_.std)}; if the weights were "
                f"trained with another, give a folder with them and a {PREPROCESSOR_FILE} that has image_mean and "
                "image_std"
            )
    probe_features = compute_probe_features(network)
    if not torch.tensor(probe_features).isfinite().all():
        raise BaseModelError(f"the features of {architecture} are not finite", remedy="use other pretrained weights")
    spec = TimmSpec(import_timm().__version__, arguments, probe_features)
    return PretrainedTimm(network, spec, input_, weights, sha256)


def _default_size(architecture: str, pretraining_size: int) -> int:
    """Choose the input size. Every hospital pays for a large one, so that is never silent."""
    if pretraining_size <= DEFAULT_INPUT_PIXELS:
        return pretraining_size
    cost = f"{(pretraining_size / DEFAULT_INPUT_PIXELS) ** 2:.1f} times the work of {DEFAULT_INPUT_PIXELS}"
    size = DEFAULT_INPUT_PIXELS if "dinov2" in architecture else pretraining_size
    print_line(
        f"note: {architecture} was pretrained at {pretraining_size} pixels, which take {cost}; "
        f"the input has {size}, and --size chooses another"
    )
    return size


def describe_head(network: TimmClassifier) -> str:
    """Describe the head and the pooling before it, for users."""
    backbone = network.backbone
    pooling = getattr(backbone, "global_pool", None)
    if pooling is None:
        pooling = getattr(getattr(backbone, "head", None), "global_pool", None)
    pooling = getattr(pooling, "pool_type", pooling)
    if pooling == "":
        pooling = "class token and mean patch token"
    description = f"linear, on {network.head.in_features:,} features"
    return f"{description} (pooling: {pooling})" if isinstance(pooling, str) else description


def _registered_config(architecture: str) -> Any:
    """Return timm's `PretrainedCfg` for the architecture's tag, or for its default tag."""
    name = require_known(architecture)
    _, tag = parse_architecture(architecture)
    timm = import_timm()
    try:
        return timm.get_pretrained_cfg(f"{name}.{tag}" if tag else name) or timm.models.PretrainedCfg()
    except RuntimeError as error:
        tags = [model.partition(".")[2] for model in timm.list_pretrained(f"{name}.*")]
        raise UsageError(
            f"timm {timm.__version__} has no pretrained tag {tag!r} for {name}",
            remedy=f"omit the tag, or give one of: {', '.join(tags)}" if tags else "omit the tag",
        ) from error


def _read_metadata(weights: PretrainedWeights, architecture: str) -> tuple[PretrainedWeights, ModelConfig]:
    """Read the configuration in the folder of the weights, and complete their normalisation and licence from it."""
    if weights.file is None:
        return weights, ModelConfig()
    name, _ = parse_architecture(architecture)
    config = read_model_config(weights.file.parent)
    is_same_network = config.name == name or _is_quick_gelu_variant(name, config)
    # A single file may lie among other models' files, as in a download folder.
    is_own_config = weights.is_from_folder or weights.file.name in STANDARD_FILES or is_same_network
    if not is_own_config:
        return weights, ModelConfig()
    if config.name and not is_same_network:
        # Equal shapes prove nothing: some architectures differ only in their activation function.
        raise BaseModelError(
            f"the configuration of {weights.origin.source} is for {config.name}, not {name}",
            remedy=f"give --architecture {TIMM_PREFIX}{config.name}",
        )
    weights = with_folder_metadata(weights)
    origin = replace(weights.origin, licence=weights.origin.licence or config.licence)
    return replace(weights, origin=origin), config


def _is_quick_gelu_variant(name: str, config: ModelConfig) -> bool:
    """Return True if `name` is the QuickGELU network of weights that timm publishes under its GELU network's name."""
    if name.replace("_quickgelu", "") != config.name:
        return False
    # Fine-tuned weights, such as the tag openai_ft_in1k, were trained with GELU.
    return not config.tag or f"{name}.{config.tag}" in import_timm().list_pretrained(f"{name}.*")


def _load_backbone(network: TimmClassifier, weights: PretrainedWeights, architecture: str) -> str:
    """Load the weights without their classifier, and return the checkpoint's SHA-256."""
    classifiers = network.backbone.pretrained_cfg.get("classifier") or ()
    if isinstance(classifiers, str):
        classifiers = (classifiers,)
    checkpoint = weights.open_checkpoint()
    load_pretrained(network.backbone, checkpoint, architecture, [f"{layer}.weight" for layer in classifiers])
    return checkpoint.sha256()


def _require_whole_patches(network: TimmClassifier, architecture: str) -> None:
    """Reject an input size at which a vision transformer would ignore the image's right and bottom edges."""
    patch_embed = getattr(network.backbone, "patch_embed", None)
    if not isinstance(patch_embed, import_timm().layers.PatchEmbed):
        return
    patch_size = patch_embed.patch_size[0]
    if network.size % patch_size:
        raise UsageError(
            f"cannot use an input of {network.size} pixels for {architecture}",
            remedy=f"give a multiple of its patch size, {patch_size}",
        )
