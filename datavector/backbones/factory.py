"""Build the torch network of a base model, and move weights into and out of it.

The architectures are DINOv2, timm's models, torchvision's classifiers and EfficientNet-Lite0.

Tests: tests/datavector/base_creation/test_create_base.py, tests/datavector/training/test_inference.py.
"""

import difflib
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torchvision import models

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder, Input
from datavector.artifacts.layer_scale import scaled_layers
from datavector.artifacts.safetensors_io import FloatArray, TensorSpec
from datavector.artifacts.timm_spec import TIMM_PREFIX, TimmSpec
from datavector.backbones import dinov2
from datavector.backbones.dinov2 import DINOV2_CONFIGS, Dinov2
from datavector.backbones.efficientnet_lite import EFFICIENTNET_LITE0, needs_lite0_packages
from datavector.backbones.timm_network import TimmClassifier, create_classifier, install_remedy, verify_probes
from datavector.errors import BaseModelError, UsageError, WrongLayout
from datavector.head.case_pooling import SHARPNESS

DEFAULT = "dinov2_small"  # the default architecture
IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)
UNSUPPORTED_ARCHITECTURES = ("googlenet", "inception_v3")  # their auxiliary heads make training return tuples
NUM_LAYER_GROUPS = 12  # of a network that names no blocks


def list_architectures() -> list[str]:
    """Return the sorted names of the supported architectures, other than timm's."""
    return sorted(
        {EFFICIENTNET_LITE0, *DINOV2_CONFIGS, *models.list_models(module=models)} - set(UNSUPPORTED_ARCHITECTURES)
    )


def build_model(base: BaseModelFolder) -> nn.Module:
    """Build a base model's network with its start weights, in eval mode, on the CPU.

    The network maps normalised images, shape (N, 3, size, size), to logits, shape (N, classes).

    Raises:
        BaseModelError: this installation cannot, or must not, build the network.
    """
    network = _build_builtin(base) if base.timm is None else _build_timm(base, base.timm)
    for name, parameter in network.named_parameters():
        parameter.requires_grad_(base.is_trainable(name) and name not in base.fixed_tensors)
    return network.eval()


def _build_timm(base: BaseModelFolder, spec: TimmSpec) -> TimmClassifier:
    try:
        network = create_classifier(
            base.architecture, spec.arguments, len(base.classes), base.input.size, created_with=spec.version
        )
        load_weights(network, base, base.path / BASE_WEIGHTS_FILE)
        verify_probes(network, spec)
    except (UsageError, WrongLayout) as error:
        remedy = install_remedy(spec.version) if isinstance(error, WrongLayout) else error.remedy
        raise BaseModelError(f"base model {base.name} cannot be built: {error.message}", remedy=remedy) from error
    if base.start:
        load_weights(network, base, base.start)
    network.set_patch_dropout(base.recipe.patch_dropout)
    return network


def _build_builtin(base: BaseModelFolder) -> nn.Module:
    try:
        require_supported(base.architecture)
        network = _allocate(base)
        load_weights(network, base, base.path / BASE_WEIGHTS_FILE)
        if base.start:
            load_weights(network, base, base.start)
    except (UsageError, WrongLayout) as error:
        raise BaseModelError(
            f"base model {base.name} cannot be built: {error.message}",
            remedy="use the version of DataVector that created it",
        ) from error
    if isinstance(network, Dinov2):
        network.patch_dropout = base.recipe.patch_dropout
    return network


def _allocate(base: BaseModelFolder) -> nn.Module:
    """Create a base model's network, whose weights must then be loaded.

    DINOv2 has no tensor that the weights file lacks, so it skips the random initialisation, which is most of the work.
    """
    if base.architecture not in DINOV2_CONFIGS:
        return instantiate(base.architecture, len(base.classes), base.input.size, base.head_seed)
    has_layer_scale = bool(scaled_layers(base.layout.by_name))
    with torch.device("meta"):
        network = instantiate(base.architecture, len(base.classes), base.input.size, layer_scale=has_layer_scale)
    return network.to_empty(device="cpu")


def layer_depths(network: nn.Module, architecture: str) -> dict[str, int]:
    """Count the blocks between each parameter and the head, for layer-wise learning rate decay. Omitted ones have 0."""
    if isinstance(network, TimmClassifier):
        return network.count_groups_above()
    names = [name for name, _ in network.named_parameters()]
    if architecture in DINOV2_CONFIGS:
        return {name: dinov2.count_blocks_above(DINOV2_CONFIGS[architecture], name) for name in names}
    return {name: NUM_LAYER_GROUPS * index // len(names) for index, name in enumerate(reversed(names))}


def set_training_mode(network: nn.Module) -> None:
    """Switch dropout on, but keep BatchNorm's statistics frozen.

    Hospitals then train one and the same function whatever their class mix, and their vectors can be added up.
    """
    network.train()
    for layer in batchnorm_modules(network):
        layer.eval()


def preprocess(images: torch.Tensor, input_: Input) -> torch.Tensor:
    """Convert images from 0 to 255, shape (N, 3, size, size), to the network's normalised float32 input."""
    scaled = images.float() / 255
    # Normalise with Python scalars: copying mean and std to a GPU as tensors would force a synchronisation.
    channels = zip(scaled.unbind(dim=1), input_.mean, input_.std, strict=True)
    return torch.stack([(channel - mean) / std for channel, mean, std in channels], dim=1)


def log_mean_exp_pool(logits: torch.Tensor) -> torch.Tensor:
    """Pool the logits of a case's images, shape (images, outputs), to shape (1, outputs) by log-mean-exp.

    This is the differentiable counterpart of the pooling in `datavector.head.case_pooling`.
    """
    max_logits = logits.detach().amax(dim=0, keepdim=True)
    return max_logits + (SHARPNESS * (logits - max_logits)).exp().mean(dim=0, keepdim=True).log() / SHARPNESS


def export_tensors(network: nn.Module) -> dict[str, FloatArray]:
    """Return float32 copies of the floating-point tensors in the state dict, sorted by name."""
    state = network.state_dict()
    return {
        name: np.array(state[name].detach().to("cpu", torch.float32).numpy(), order="C")
        for name in sorted(state)
        if state[name].is_floating_point()
    }


def load_weights(network: nn.Module, base: BaseModelFolder, path: Path) -> None:
    """Copy fine-tuned weights, merged weights or the base model's own from a file into the base model's network.

    Raises:
        WrongLayout: the file or the network belongs to another base model.
    """
    state = {name: tensor for name, tensor in network.state_dict().items() if tensor.is_floating_point()}
    network_specs = {TensorSpec(name, tuple(tensor.shape)) for name, tensor in state.items()}
    mismatched = sorted({spec.name for spec in network_specs ^ set(base.layout.tensors)})
    if mismatched:
        raise WrongLayout(
            f"{len(mismatched)} tensors do not match the network, first {mismatched[0]}",
            remedy="use weights of this architecture",
        )
    with base.open_weights(path) as file, torch.no_grad():
        for spec in file.layout.tensors:
            state[spec.name].copy_(torch.from_numpy(file.read(spec.name)))


def batchnorm_modules(network: nn.Module) -> list[_BatchNorm]:
    return [module for module in network.modules() if isinstance(module, _BatchNorm)]


def require_supported(architecture: str) -> None:
    supported = list_architectures()
    if architecture not in supported:
        closest = difflib.get_close_matches(architecture, supported, n=1, cutoff=0)[0]
        raise UsageError(
            f"unknown architecture {architecture!r}",
            remedy=f"did you mean {closest!r}? timm's architectures are named {TIMM_PREFIX}NAME",
        )


def instantiate(
    architecture: str, num_classes: int, size: int, seed: int = 0, *, layer_scale: bool = True
) -> nn.Module:
    """Create a network whose random weights depend only on `seed`, leaving torch's global RNG state unchanged."""
    network: nn.Module
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)  # `torch.manual_seed` would seed the GPUs too
        if architecture in DINOV2_CONFIGS:
            network = Dinov2(DINOV2_CONFIGS[architecture], num_classes, size, layer_scale=layer_scale)
        elif architecture == EFFICIENTNET_LITE0:
            network = _instantiate_lite0(num_classes, size)
        else:
            network = _instantiate_torchvision(architecture, num_classes, size)
    return network


def _instantiate_torchvision(architecture: str, num_classes: int, size: int) -> nn.Module:
    arguments: dict[str, Any] = {"weights": None, "num_classes": num_classes}
    if architecture.startswith("vit"):  # ViT and MaxViT are built for one input size
        arguments["image_size"] = size
    elif architecture.startswith("maxvit"):
        arguments["input_size"] = (size, size)
    try:
        network: nn.Module = models.get_model(architecture, **arguments)
    except (AssertionError, ValueError, RuntimeError) as error:  # AssertionError comes from torch._assert
        raise UsageError(
            f"{architecture} cannot be built for {size} pixels ({error})", remedy="omit --size to use the default"
        ) from error
    return network


def _instantiate_lite0(num_classes: int, size: int) -> nn.Module:
    with needs_lite0_packages():
        from efficientnet_lite_pytorch import EfficientNet
    network: nn.Module = EfficientNet.from_name("efficientnet-lite0", num_classes=num_classes, image_size=size)
    return network
