"""Makes torch networks of base models, and base models of pretrained networks.

The networks are DINOv2, torchvision's classifiers (https://docs.pytorch.org/vision/stable/models.html) and
EfficientNet-Lite0. The head is the layer whose shape depends on the number of classes. It begins with random weights
from a recorded seed.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Unpack

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file as load_safetensors
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torchvision import models
from torchvision.models.vision_transformer import interpolate_embeddings

from datavector.artifacts.base_model import WEIGHTS, BaseModel, Input, Seeing, save_base
from datavector.artifacts.layer_scale import scaled_layers
from datavector.artifacts.safetensors_io import FloatArray, TensorSpec
from datavector.artifacts.training_recipe import LAST_BLOCKS, LAST_BLOCKS_MULTI_IMAGE, Recipe, full_fine_tuning
from datavector.backbones import dinov2
from datavector.backbones.dinov2 import SHAPES, Dinov2
from datavector.backbones.pretrained import LITE0, OF_LITE0, find_weights
from datavector.case_pooling import SHARPNESS
from datavector.errors import BaseModelError, UsageError, WrongLayout, needs_extra
from datavector.labels import Classes
from datavector.utils.fs import sha256_file

DEFAULT = "dinov2_small"
LITE0_SIZE = 128
BLOCKS = 2  # the last ones that multi-label and multi-image models train; full fine-tuning is unmeasured for them
IMAGENET_MEAN, IMAGENET_STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
AUXILIARY_HEADS = ("googlenet", "inception_v3")  # not supported: in training they return tuples
WRAPPERS = re.compile(r"^((module|_orig_mod|model)\.)+")  # DistributedDataParallel's, torch.compile's, Lightning's
BATCHNORM_MOMENTUM = 0.1  # with EfficientNet's own 0.01, statistics hardly change in a few hundred steps
SMALLEST_SIDE, LARGEST_SIDE = 32, 1024  # allowed sides of input images in pixels


class Network(Seeing, total=False):
    """The arguments of `create_base` that choose the network."""

    architecture: str
    weights: Path | str | None
    licence: str
    name: str | None
    size: int | None
    blocks: int | None


def architectures() -> list[str]:
    """Names that `create_base` knows, sorted."""
    return sorted({LITE0, *SHAPES, *models.list_models(module=models)} - set(AUXILIARY_HEADS))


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
    seed: int = 0,
    **seeing: Unpack[Seeing],
) -> BaseModel:
    """Makes a base model in the folder `path`.

    Args:
        classes: label of each output, in order.
        weights, licence: as for `find_weights`. By default, torchvision's networks have random weights. A head in the
            weights is replaced.
        name: what policies call the base model; by default the architecture.
        size: side of the input images in pixels. The default is 126 for DINOv2, 128 for EfficientNet-Lite0, and for
            other networks the size with which the published weights were trained.
        blocks: train only this many of DINOv2's last blocks, without augmentation, as agents before 0.14.0 can. By
            default DINOv2 is fully fine-tuned, but multi-label and multi-image models train BLOCKS. Other networks are
            trained as a whole.
        seed: of the new head, and of random weights.
        seeing: how images are seen, as in `datavector.artifacts.base_model.Input`.
    """
    _require_known(architecture)
    input_ = replace(_native_input(architecture, size), **seeing)
    trained, recipe = _choose_recipe(architecture, Classes(classes), input_, blocks)
    network = _instantiate(architecture, len(classes), input_.size, seed, layer_scale=not recipe.is_basic)
    head = _head(architecture, input_.size)
    found = find_weights(architecture, weights, licence)
    if found.file is not None:
        _load_pretrained(network, found.file, architecture, head, input_.size)
    if found.mean and found.std:
        input_ = replace(input_, mean=found.mean, std=found.std)
    _initialise(network, head, seed)
    return save_base(
        path,
        name=name or architecture,
        architecture=architecture,
        classes=classes,
        input=input_,
        head_seed=seed,
        pretrained=sha256_file(found.file) if found.file else "",
        origin=found.origin,
        trained=trained,
        recipe=recipe,
        tensors=export_tensors(network),
    )


def _choose_recipe(
    architecture: str, classes: Classes, input_: Input, blocks: int | None
) -> tuple[tuple[str, ...], Recipe]:
    """The parts of a new base model that are trained, and its recipe."""
    shape = SHAPES.get(architecture)
    if shape is None:
        if blocks is not None:
            raise UsageError(f"{architecture} is trained as a whole", remedy="leave the number of blocks out")
        return (), Recipe()
    if blocks is None and not classes.is_multilabel and not classes.is_case_level:
        return dinov2.all_blocks(shape), full_fine_tuning(any_orientation=input_.mirror == "both")
    blocks = BLOCKS if blocks is None else blocks
    if not 1 <= blocks <= shape.blocks:
        raise UsageError(f"{blocks} blocks", remedy=f"{architecture} has {shape.blocks}: train 1 or more of them")
    return dinov2.last_blocks(shape, blocks), LAST_BLOCKS_MULTI_IMAGE if classes.is_case_level else LAST_BLOCKS


def build(base: BaseModel) -> nn.Module:
    """The base model's network with the weights from which training starts, in eval mode, on the CPU.

    It maps normalised images, float (N, 3, size, size), to logits (N, classes).
    """
    try:
        _require_known(base.architecture)
        layer_scale = bool(scaled_layers(base.layout.by_name))
        network = _instantiate(
            base.architecture, len(base.classes), base.input.size, base.head_seed, layer_scale=layer_scale
        )
        load_file(network, base, base.path / WEIGHTS)
        if base.start:
            load_file(network, base, base.start)
    except (UsageError, WrongLayout) as error:
        raise BaseModelError(
            f"base model {base.name} cannot be built: {error.message}", remedy="use the software that made it"
        ) from error
    for tensor, parameter in network.named_parameters():
        parameter.requires_grad_(base.is_trained(tensor))
    if isinstance(network, Dinov2):
        network.frozen = dinov2.count_frozen(SHAPES[base.architecture], base.trained) if base.caches_tokens else 0
        network.patch_dropout = base.recipe.patch_dropout
    return network.eval()


def blocks_above(architecture: str, tensor: str) -> int:
    """The number of blocks between a trained tensor and the head, for layer-wise learning rates; 0 without blocks."""
    return dinov2.blocks_above(SHAPES[architecture], tensor) if architecture in SHAPES else 0


def preprocess(images: torch.Tensor, input_: Input) -> torch.Tensor:
    """Turns uint8 images (N, 3, size, size) into the float32 input of a network: scaled to 0..1, then normalised.

    The output of frozen layers, which is float16, becomes float32 and is not changed otherwise.
    """
    if images.dtype == torch.float16:
        return images.float()
    scaled = images.float() / 255
    colours = zip(scaled.unbind(dim=1), input_.mean, input_.std, strict=True)  # numbers: a GPU would wait for tensors
    return torch.stack([(colour - mean) / std for colour, mean, std in colours], dim=1)


def soft_maximum(logits: torch.Tensor) -> torch.Tensor:
    """The logits of a case, shape (1, columns), from those of its pictures, shape (pictures, columns).

    `datavector.case_pooling` says what it is, and does the same for many cases without gradients.
    """
    highest = logits.detach().amax(dim=0, keepdim=True)
    return highest + (SHARPNESS * (logits - highest)).exp().mean(dim=0, keepdim=True).log() / SHARPNESS


def export_tensors(network: nn.Module) -> dict[str, FloatArray]:
    """Copies of all floating-point tensors of the state dict as float32, sorted by name."""
    state = network.state_dict()
    return {
        name: np.array(state[name].detach().to("cpu", torch.float32).numpy(), order="C")
        for name in sorted(state)
        if state[name].is_floating_point()
    }


def load_file(network: nn.Module, base: BaseModel, path: Path) -> None:
    """Copies weights into the network of a base model: trained ones, merged ones, or the base's own.

    Raises:
        WrongLayout: the weights or the network are of another model.
    """
    state = {name: tensor for name, tensor in network.state_dict().items() if tensor.is_floating_point()}
    odd = {TensorSpec(name, tuple(tensor.shape)) for name, tensor in state.items()} ^ set(base.layout.tensors)
    if names := sorted({spec.name for spec in odd}):
        raise WrongLayout(
            f"{len(names)} tensors are not the network's, first {names[0]}", remedy="use weights of this architecture"
        )
    with base.open_tuned(path) as file, torch.no_grad():
        for spec in file.layout.tensors:
            state[spec.name].copy_(torch.from_numpy(file.read(spec.name)))


def batchnorm_modules(network: nn.Module) -> dict[str, _BatchNorm]:
    """The BatchNorm layers with running statistics, by name."""
    return {
        name: module
        for name, module in network.named_modules()
        if isinstance(module, _BatchNorm) and module.track_running_stats
    }


def _require_known(architecture: str) -> None:
    known = architectures()
    if architecture not in known:
        nearest = difflib.get_close_matches(architecture, known, n=1, cutoff=0)[0]
        raise UsageError(f"unknown architecture {architecture!r}", remedy=f"did you mean {nearest!r}?")


def _native_input(architecture: str, size: int | None) -> Input:
    """The input with which the published weights were trained, but of the given size."""
    fits = size is None or SMALLEST_SIDE <= size <= LARGEST_SIDE
    if architecture in SHAPES and not (fits and (size or 0) % dinov2.PATCH == 0):
        raise UsageError(
            f"an input of {size} pixels for {architecture}",
            remedy=f"give a multiple of {dinov2.PATCH} from 42 to 1022, such as {dinov2.SIZE}",
        )
    if not fits:
        raise UsageError(f"an input of {size} pixels", remedy=f"choose a size from {SMALLEST_SIDE} to {LARGEST_SIDE}")
    if architecture == LITE0 or architecture in SHAPES:
        return Input(size or (LITE0_SIZE if architecture == LITE0 else dinov2.SIZE), IMAGENET_MEAN, IMAGENET_STD)
    preset = models.get_model_weights(architecture).DEFAULT.transforms()
    return Input(size or preset.crop_size[0], tuple(preset.mean), tuple(preset.std))


def _instantiate(architecture: str, classes: int, size: int, seed: int = 0, *, layer_scale: bool = False) -> nn.Module:
    """A network with random weights that depend only on `seed`. torch's global generator is left as it was."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        if architecture in SHAPES:
            network: nn.Module = Dinov2(SHAPES[architecture], classes, size, layer_scale=layer_scale)
        else:
            network = _lite0(classes, size) if architecture == LITE0 else _torchvision(architecture, classes, size)
    for layer in batchnorm_modules(network).values():
        layer.momentum = BATCHNORM_MOMENTUM
    return network


def _torchvision(architecture: str, classes: int, size: int) -> nn.Module:
    arguments: dict[str, Any] = {"weights": None, "num_classes": classes}
    if architecture.startswith("vit"):
        arguments["image_size"] = size  # these networks accept only one size
    elif architecture.startswith("maxvit"):
        arguments["input_size"] = (size, size)
    try:
        network: nn.Module = models.get_model(architecture, **arguments)
    except (AssertionError, ValueError, RuntimeError) as error:  # AssertionError comes from torch._assert
        raise UsageError(
            f"{architecture} cannot be built for {size} pixels ({error})", remedy="leave the size to its default"
        ) from error
    return network


def _lite0(classes: int, size: int) -> nn.Module:
    with needs_extra(*OF_LITE0):
        from efficientnet_lite_pytorch import EfficientNet
    network: nn.Module = EfficientNet.from_name("efficientnet-lite0", num_classes=classes, image_size=size)
    return network


def _head(architecture: str, size: int) -> frozenset[str]:
    """The tensors whose shape depends on the number of classes."""
    one, other = (_shapes(architecture, classes, size) for classes in (2, 3))
    return frozenset(name for name in one if one[name] != other[name])


def _shapes(architecture: str, classes: int, size: int) -> dict[str, torch.Size]:
    device = "cpu" if architecture.startswith("regnet") else "meta"  # RegNet reads its widths from tensors
    with torch.device(device):
        state = _instantiate(architecture, classes, size).state_dict()
    return {name: tensor.shape for name, tensor in state.items()}


def _load_pretrained(network: nn.Module, file: Path, architecture: str, head: frozenset[str], size: int) -> None:
    state = {name: tensor for name, tensor in _read_state(file, architecture).items() if name not in head}
    remedy = f"give weights of {architecture}, or name the architecture that the file is of"
    try:
        if architecture in SHAPES:
            state = dinov2.convert(state, size, layer_scale=bool(scaled_layers(network.state_dict())))
        elif architecture.startswith("vit"):
            patch = network.patch_size
            state = dict(interpolate_embeddings(size, patch, state)) if patch else state
        for name, tensor in network.state_dict().items():
            if name in state and state[name].shape != tensor.shape:
                raise ValueError(f"{name} has the shape {[*state[name].shape]} there, and not {[*tensor.shape]}")
        found = network.load_state_dict(state, strict=False)
    except (RuntimeError, ValueError, KeyError) as error:
        raise BaseModelError(
            f"{file} does not fit {architecture}: {' '.join(str(error).split())[:300]}", remedy=remedy
        ) from error
    missing = [name for name in found.missing_keys if name not in head and not name.endswith("num_batches_tracked")]
    if missing or found.unexpected_keys:
        lacks = f"lacks {len(missing)} tensors ({', '.join(missing[:3])})" if missing else ""
        extra = found.unexpected_keys
        has = f"has {len(extra)} that do not belong there ({', '.join(extra[:3])})" if extra else ""
        raise BaseModelError(
            f"{file} does not fit {architecture}: it {' and '.join(filter(None, (lacks, has)))}", remedy=remedy
        )


def _read_state(file: Path, architecture: str) -> dict[str, torch.Tensor]:
    try:
        if file.suffix == ".safetensors":
            state = load_safetensors(file)
        else:
            state = torch.load(file, map_location="cpu", weights_only=True)
    except (OSError, SafetensorError) as error:
        raise BaseModelError(
            f"{file} cannot be read ({error})", remedy="download it again, or give a .pth, .pt or .safetensors file"
        ) from error
    except Exception as error:  # unpickling damaged or foreign bytes raises nearly anything
        raise BaseModelError(
            f"{file} is no state dict that can be loaded safely ({type(error).__name__})",
            remedy="save it as torch.save(model.state_dict(), FILE), or as .safetensors",
        ) from error
    state = _unwrap(state)
    if not isinstance(state, dict) or not all(isinstance(value, torch.Tensor) for value in state.values()):
        raise BaseModelError(
            f"{file} holds something else than named tensors",
            remedy="save it as torch.save(model.state_dict(), FILE), or as .safetensors",
        )
    if architecture.startswith("densenet"):  # published before torch forbade dots in layer names: norm.1 -> norm1
        state = {re.sub(r"(denselayer\d+\.(?:norm|conv))\.([12])\.", r"\1\2.", name): state[name] for name in state}
    return state


def _unwrap(saved: Any) -> Any:
    """The named tensors in a training's checkpoint, without WRAPPERS if every name begins with one."""
    if not isinstance(saved, dict):
        return saved
    inside = [saved.get(key) for key in ("state_dict", "model_state_dict", "model")]
    state = next((each for each in inside if isinstance(each, dict)), saved)
    wrapped = all(WRAPPERS.match(str(name)) for name in state)
    return {WRAPPERS.sub("", name): tensor for name, tensor in state.items()} if wrapped else state


def _initialise(network: nn.Module, head: frozenset[str], seed: int) -> None:
    """Gives the head its first weights: uniform within 1 / sqrt(inputs), biases 0."""
    generator = torch.Generator().manual_seed(seed)
    state = network.state_dict()
    with torch.no_grad():
        for name in sorted(head):
            tensor = state[name]
            if tensor.dim() == 1:
                tensor.zero_()
                continue
            bound = 1 / math.sqrt(math.prod(tensor.shape[1:]))
            tensor.copy_((2 * torch.rand(tensor.shape, generator=generator) - 1) * bound)
