"""Create a base model from a pretrained network and a new head.

The head is the layer whose shape depends on the number of classes. It is initialised randomly, from a seed that the
base model records.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Unpack

import torch
from torch import nn
from torchvision import models

from datavector.artifacts.base_model import (
    DEFAULT_INPUT_PIXELS,
    BaseModelFolder,
    Input,
    InputOptions,
    Origin,
    save_base,
)
from datavector.artifacts.timm_spec import TIMM_HEAD, ModelArguments, TimmSpec, is_timm
from datavector.artifacts.training_recipe import MIN_STEPS_LIMIT, Recipe, builtin_recipe, timm_recipe
from datavector.backbones import dinov2
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.backbones.efficientnet_lite import EFFICIENTNET_LITE0
from datavector.backbones.factory import (
    DEFAULT,
    IMAGENET_MEAN,
    IMAGENET_STD,
    export_tensors,
    instantiate,
    require_supported,
)
from datavector.backbones.timm_network import is_plain_vit
from datavector.base_creation.load_pretrained import load_pretrained
from datavector.base_creation.pretrained import find_weights
from datavector.base_creation.timm_pretrained import describe_head, load_timm
from datavector.errors import UsageError
from datavector.labels import Classes
from datavector.utils.console import print_line

LITE0_INPUT_PIXELS = 128
MIN_INPUT_PIXELS = 32
MAX_INPUT_PIXELS = 1024


class NetworkOptions(InputOptions, total=False):
    """The keyword arguments of `create_base` that select the network and its preprocessing."""

    architecture: str
    weights: Path | str | None
    licence: str
    name: str | None
    size: int | None
    blocks: int | None
    min_steps: int | None
    model_args: ModelArguments | None


def create_base(
    path: Path,
    *,
    architecture: str = DEFAULT,
    classes: Sequence[str],
    weights: Path | str | None = None,
    licence: str = "",
    name: str | None = None,
    size: int | None = None,
    blocks: int | None = None,
    min_steps: int | None = None,
    model_args: ModelArguments | None = None,
    seed: int = 0,
    **input_options: Unpack[InputOptions],
) -> BaseModelFolder:
    """Create a base model with a new head in the folder `path`.

    Args:
        architecture: one of `factory.list_architectures()`, or timm/NAME with an optional pretrained tag.
        classes: the label of each output, in order.
        weights: a checkpoint file or folder, a Hugging Face repository as owner/name@revision, or "random". Default:
            the published weights of DINOv2, timm's models and EfficientNet-Lite0, and random ones for torchvision's.
        licence: licence of the weights. Default: the one in their model card.
        name: the name by which merge policies refer to the base model. Default: the architecture.
        size: side of the input images, in pixels. Default: 224 for DINOv2, 128 for EfficientNet-Lite0, and otherwise
            the size at which the weights were pretrained.
        blocks: train only this many of DINOv2's last blocks, without augmentation, which agents before 0.15.0 support.
            Default: full fine-tuning, as for all other architectures.
        min_steps: the optimiser steps that a small hospital reaches by repeating its images. Default: the recipe's.
        model_args: keyword arguments of a timm model that the weights' `config.json` lacks.
        seed: seed of the new head, and of random weights.
        input_options: pixel type, intensity window, resize mode and allowed flips; see `Input`.
    """
    if not is_timm(architecture):
        require_supported(architecture)
    if size is not None:
        _require_valid_size(architecture, size)
    if blocks is not None and architecture not in DINOV2_CONFIGS:
        raise UsageError(f"{architecture} is always fully fine-tuned", remedy="omit --trainable-blocks")
    if model_args and not is_timm(architecture):
        raise UsageError(f"{architecture} is not a timm architecture", remedy="omit --model-arg")
    if min_steps is not None:
        _require_valid_min_steps(architecture, blocks, min_steps)

    request = _Request(architecture, Classes(classes), weights, licence, size, seed, input_options)
    prepared = _prepare_timm(request, model_args or {}) if is_timm(architecture) else _prepare_builtin(request, blocks)
    return save_base(
        path,
        name=name or architecture,
        architecture=architecture,
        classes=classes,
        input=prepared.input,
        head_seed=seed,
        pretrained=prepared.pretrained_sha256,
        origin=prepared.origin,
        trained=prepared.trainable,
        recipe=prepared.recipe if min_steps is None else replace(prepared.recipe, min_steps=min_steps),
        timm=prepared.timm,
        fast_bfloat16=architecture in DINOV2_CONFIGS and prepared.recipe.rules.is_full_fine_tuning,
        tensors=export_tensors(prepared.network),
    )


@dataclass(frozen=True)
class _Request:
    """The arguments of `create_base` that apply to every architecture."""

    architecture: str
    classes: Classes
    weights: Path | str | None
    licence: str
    size: int | None
    seed: int
    input_options: InputOptions


@dataclass(frozen=True)
class _PreparedNetwork:
    """A network with pretrained weights and a new head, and what its base model records about it."""

    network: nn.Module
    input: Input
    origin: Origin
    pretrained_sha256: str
    trainable: tuple[str, ...]
    recipe: Recipe
    timm: TimmSpec | None = None


def _prepare_timm(request: _Request, model_args: ModelArguments) -> _PreparedNetwork:
    classes = request.classes
    pretrained = load_timm(
        request.architecture,
        len(classes),
        source=request.weights,
        licence=request.licence,
        size=request.size,
        model_args=model_args,
        seed=request.seed,
    )
    network = pretrained.network
    input_ = replace(pretrained.input, **request.input_options)
    recipe = timm_recipe(
        is_batchnorm_cnn=network.is_batchnorm_cnn,
        is_plain_vit=is_plain_vit(network.backbone),
        any_orientation=input_.mirror == "both",
    )
    _initialise_head(network, frozenset({f"{TIMM_HEAD}.weight", f"{TIMM_HEAD}.bias"}), request.seed)
    print_line(f"head: {describe_head(network)}")
    trainable = tuple(name for name, parameter in network.named_parameters() if parameter.requires_grad)
    origin = pretrained.weights.origin
    return _PreparedNetwork(network, input_, origin, pretrained.sha256, trainable, recipe, pretrained.spec)


def _prepare_builtin(request: _Request, blocks: int | None) -> _PreparedNetwork:
    architecture = request.architecture
    input_ = replace(_default_input(architecture, request.size), **request.input_options)
    trainable_modules = _trainable_modules(architecture, blocks)
    recipe = builtin_recipe(
        request.classes,
        is_dinov2=architecture in DINOV2_CONFIGS,
        trains_last_blocks=blocks is not None,
        any_orientation=input_.mirror == "both",
    )
    network = instantiate(
        architecture, len(request.classes), input_.size, request.seed, layer_scale=recipe.rules.is_full_fine_tuning
    )
    head_tensors = _find_head_tensors(architecture, input_.size)
    pretrained = find_weights(architecture, request.weights, request.licence)
    pretrained_sha256 = ""
    if pretrained.file is not None:
        checkpoint = pretrained.open_checkpoint()
        load_pretrained(network, checkpoint, architecture, head_tensors)
        pretrained_sha256 = checkpoint.sha256()
    if pretrained.mean and pretrained.std:
        input_ = replace(input_, mean=pretrained.mean, std=pretrained.std)
    _initialise_head(network, head_tensors, request.seed)
    return _PreparedNetwork(network, input_, pretrained.origin, pretrained_sha256, trainable_modules, recipe)


def _trainable_modules(architecture: str, blocks: int | None) -> tuple[str, ...]:
    """Return the trainable modules of a new base model; empty for all."""
    config = DINOV2_CONFIGS.get(architecture)
    if config is None:
        return ()
    if blocks is None:
        return dinov2.full_fine_tuning_modules(config)
    if not 1 <= blocks <= config.blocks:
        raise UsageError(
            f"cannot train {blocks} blocks of {architecture}", remedy=f"give a number from 1 to {config.blocks}"
        )
    return dinov2.last_block_modules(config, blocks)


def _default_input(architecture: str, size: int | None) -> Input:
    """Return the preprocessing of the architecture's published weights, at `size` pixels if that is given."""
    if architecture in DINOV2_CONFIGS:
        return Input(size or DEFAULT_INPUT_PIXELS, IMAGENET_MEAN, IMAGENET_STD)
    if architecture == EFFICIENTNET_LITE0:
        return Input(size or LITE0_INPUT_PIXELS, IMAGENET_MEAN, IMAGENET_STD)
    preset = models.get_model_weights(architecture).DEFAULT.transforms()
    return Input(size or preset.crop_size[0], tuple(preset.mean), tuple(preset.std))


def _require_valid_size(architecture: str, size: int) -> None:
    is_in_range = MIN_INPUT_PIXELS <= size <= MAX_INPUT_PIXELS
    if architecture in DINOV2_CONFIGS and not (is_in_range and size % dinov2.PATCH_PIXELS == 0):
        raise UsageError(
            f"cannot use an input of {size} pixels for {architecture}",
            remedy=f"give a multiple of {dinov2.PATCH_PIXELS} from 42 to 1022, such as {DEFAULT_INPUT_PIXELS}",
        )
    if not is_in_range:
        raise UsageError(
            f"cannot use an input of {size} pixels",
            remedy=f"choose a size from {MIN_INPUT_PIXELS} to {MAX_INPUT_PIXELS}",
        )


def _require_valid_min_steps(architecture: str, blocks: int | None, min_steps: int) -> None:
    if blocks is not None or not (is_timm(architecture) or architecture in DINOV2_CONFIGS):
        raise UsageError(
            "only timm's models and a fully fine-tuned DINOv2 have a minimum of steps", remedy="omit --min-steps"
        )
    if not 0 <= min_steps <= MIN_STEPS_LIMIT:
        raise UsageError(f"--min-steps is {min_steps}", remedy=f"give a number from 0 to {MIN_STEPS_LIMIT:,}")


def _find_head_tensors(architecture: str, size: int) -> frozenset[str]:
    """Return the names of the tensors whose shape depends on the number of classes."""
    with_two_classes = _tensor_shapes(architecture, 2, size)
    with_three_classes = _tensor_shapes(architecture, 3, size)
    return frozenset(name for name, shape in with_two_classes.items() if shape != with_three_classes[name])


def _tensor_shapes(architecture: str, num_classes: int, size: int) -> dict[str, torch.Size]:
    device = "cpu" if architecture.startswith("regnet") else "meta"  # RegNet computes its widths from tensor values
    with torch.device(device):
        state = instantiate(architecture, num_classes, size).state_dict()
    return {name: tensor.shape for name, tensor in state.items()}


def _initialise_head(network: nn.Module, head_tensors: frozenset[str], seed: int) -> None:
    """Draw the head's weights uniformly from ±1 / sqrt(fan_in), and set its biases to 0."""
    generator = torch.Generator().manual_seed(seed)
    state = network.state_dict()
    with torch.no_grad():
        for name in sorted(head_tensors):
            tensor = state[name]
            if tensor.dim() == 1:
                tensor.zero_()
                continue
            bound = 1 / math.sqrt(math.prod(tensor.shape[1:]))
            tensor.copy_((2 * torch.rand(tensor.shape, generator=generator) - 1) * bound)
