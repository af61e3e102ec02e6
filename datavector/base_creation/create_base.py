"""Create a base model from a pretrained network: with a random head, its recipe, and its measured noise."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Unpack, cast

import torch
from torch import nn
from torchvision import models

from datavector.artifacts.base_model import (
    DEFAULT_INPUT_PIXELS,
    BaseModelFolder,
    Input,
    InputOptions,
    Origin,
    find_head,
    save_base,
)
from datavector.artifacts.timm_spec import ModelArguments, TimmSpec, is_timm
from datavector.artifacts.training_recipe import DEFAULT_RECIPE, Recipe, RecipeOptions, default_recipe
from datavector.backbones import dinov2
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.backbones.efficientnet_lite import EFFICIENTNET_LITE0
from datavector.backbones.factory import (
    DEFAULT,
    IMAGENET_MEAN,
    IMAGENET_STD,
    batchnorm_modules,
    export_tensors,
    instantiate,
    require_supported,
)
from datavector.backbones.timm_network import TimmClassifier, is_plain_vit
from datavector.base_creation.load_pretrained import load_pretrained
from datavector.base_creation.noise_level import calibrate_batchnorm, measure_noise_level
from datavector.base_creation.pretrained import find_weights
from datavector.base_creation.timm_pretrained import describe_head, load_timm
from datavector.errors import UsageError
from datavector.head.shared import random_head
from datavector.labels import Classes
from datavector.utils.console import print_line

LITE0_INPUT_PIXELS = 128
MIN_INPUT_PIXELS = 32
MAX_INPUT_PIXELS = 1024


class BaseOptions(InputOptions, RecipeOptions):
    """The user's choices of preprocessing and recipe."""


class NetworkOptions(BaseOptions, total=False):
    """The keyword arguments of `create_base` that select the network, its preprocessing and its recipe."""

    architecture: str
    weights: Path | str | None
    licence: str
    name: str | None
    size: int | None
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
    model_args: ModelArguments | None = None,
    seed: int = 0,
    measured_noise: float | None = None,
    **options: Unpack[BaseOptions],
) -> BaseModelFolder:
    """Create a base model with a random head in the folder `path`.

    Args:
        architecture: one of `factory.list_architectures()`, or timm/NAME with an optional pretrained tag.
        classes: the label of each output, in order.
        weights: a checkpoint file or folder, a Hugging Face repository as owner/name@revision, or "random". Default:
            the published weights of DINOv2, timm's models and EfficientNet-Lite0.
        licence: licence of the weights. Default: the one in their model card.
        name: the name by which merge policies refer to the base model. Default: the architecture.
        size: side of the input images, in pixels. Default: 224 for DINOv2, 128 for EfficientNet-Lite0, and otherwise
            the size at which the weights were pretrained.
        model_args: keyword arguments of a timm model that the weights' `config.json` lacks.
        seed: seed of the new head, and of random weights.
        measured_noise: the noise that the network bears. Default: it is measured, by up to 288 forward passes.
        options: see `Input` and `RecipeOptions`.
    """
    if not is_timm(architecture):
        require_supported(architecture)
    if size is not None:
        _require_valid_size(architecture, size)
    if model_args and not is_timm(architecture):
        raise UsageError(f"{architecture} is not a timm architecture", remedy="omit --model-arg")
    DEFAULT_RECIPE.with_options(options)  # rejects invalid values before a download

    input_options = cast(
        InputOptions, {key: value for key, value in options.items() if key not in RecipeOptions.__annotations__}
    )
    request = _Request(architecture, Classes(classes), weights, licence, size, seed, input_options)
    backbone = _prepare_timm(request, model_args or {}) if is_timm(architecture) else _prepare_builtin(request)
    return save_backbone(
        path, backbone, request.classes, options, name=name or architecture, seed=seed, measured_noise=measured_noise
    )


@dataclass(frozen=True)
class Backbone:
    """A network with pretrained weights and any head, and what its base model records about it."""

    architecture: str
    network: nn.Module
    input: Input
    origin: Origin
    pretrained_sha256: str
    timm: TimmSpec | None = None


def save_backbone(
    path: Path,
    backbone: Backbone,
    classes: Classes,
    options: RecipeOptions,
    *,
    name: str,
    seed: int,
    measured_noise: float | None = None,
) -> BaseModelFolder:
    """Give a network a random head and a recipe, and write it as a base model. The arguments are `create_base`'s."""
    network = backbone.network
    tensors = export_tensors(network)
    head = find_head({key: tensor.shape for key, tensor in tensors.items()}, len(classes))
    if head is None:
        raise UsageError(
            f"{backbone.architecture} has no linear head with a bias, which hospitals could share",
            remedy="create a base model with another --architecture",
        )
    shared_head = random_head(classes, tensors[f"{head}.weight"].shape[1], seed)
    tensors |= {f"{head}.weight": shared_head.weight, f"{head}.bias": shared_head.bias}
    if backbone.architecture in DINOV2_CONFIGS:
        trained = dinov2.trainable_modules(DINOV2_CONFIGS[backbone.architecture])
    else:
        network.get_submodule(head).requires_grad_(True)
        trained = tuple(key for key, parameter in network.named_parameters() if parameter.requires_grad)
    if measured_noise is None:
        measured_noise = measure_noise_level(network, trained, head, backbone.input)
    return save_base(
        path,
        name=name,
        architecture=backbone.architecture,
        classes=classes,
        input=backbone.input,
        head_seed=seed,
        pretrained=backbone.pretrained_sha256,
        origin=backbone.origin,
        trained=trained,
        recipe=replace(_choose_recipe(backbone), noise=measured_noise).with_options(options),
        timm=backbone.timm,
        measured_noise=measured_noise,
        tensors=tensors,
    )


def _choose_recipe(backbone: Backbone) -> Recipe:
    network = backbone.network
    is_dinov2 = backbone.architecture in DINOV2_CONFIGS
    return default_recipe(
        has_attention=any("Attention" in type(module).__name__ for module in network.modules()),
        has_batchnorm=bool(batchnorm_modules(network)),
        drops_patches=is_dinov2 or (isinstance(network, TimmClassifier) and is_plain_vit(network.backbone)),
        any_orientation=backbone.input.mirror == "both",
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


def _prepare_timm(request: _Request, model_args: ModelArguments) -> Backbone:
    pretrained = load_timm(
        request.architecture,
        len(request.classes),
        source=request.weights,
        licence=request.licence,
        size=request.size,
        model_args=model_args,
        seed=request.seed,
    )
    network = pretrained.network
    input_ = replace(pretrained.input, **request.input_options)
    print_line(f"head: {describe_head(network)}")
    return Backbone(
        request.architecture, network, input_, pretrained.weights.origin, pretrained.sha256, pretrained.spec
    )


def _prepare_builtin(request: _Request) -> Backbone:
    architecture = request.architecture
    input_ = replace(_default_input(architecture, request.size), **request.input_options)
    network = instantiate(architecture, len(request.classes), input_.size, request.seed)
    pretrained = find_weights(architecture, request.weights, request.licence)
    pretrained_sha256 = ""
    if pretrained.file is None:
        calibrate_batchnorm(network, input_)
    else:
        checkpoint = pretrained.open_checkpoint()
        load_pretrained(network, checkpoint, architecture, _find_head_tensors(architecture, input_.size))
        pretrained_sha256 = checkpoint.sha256()
    if pretrained.mean and pretrained.std:
        input_ = replace(input_, mean=pretrained.mean, std=pretrained.std)
    return Backbone(architecture, network, input_, pretrained.origin, pretrained_sha256)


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
