"""Copy the backbone weights of a third-party checkpoint into a network."""

import re
from collections.abc import Callable, Collection, Mapping
from functools import partial

import torch
from torch import nn
from torchvision.models import VisionTransformer
from torchvision.models.vision_transformer import interpolate_embeddings

from datavector.artifacts.timm_spec import is_timm
from datavector.backbones import dinov2
from datavector.backbones.timm_network import is_plain_vit
from datavector.base_creation import timm_weights
from datavector.base_creation.mismatch_advice import advise
from datavector.checkpoints import Checkpoint
from datavector.checkpoints.tensor_names import (
    Shape,
    describe_mismatch,
    describe_tensors,
    find_prefix,
    is_auxiliary,
    strip_wrappers,
    top_level_module,
)
from datavector.checkpoints.torch_tensors import to_torch
from datavector.errors import ArtifactError, BaseModelError
from datavector.utils.console import print_line

# Names in older torchvision checkpoints, including the published ones of DenseNet and ViT.
LEGACY_TORCHVISION_RENAMES = (
    (r"(denselayer\d+\.(?:norm|conv))\.([12])\.", r"\1\2."),
    (r"\.mlp\.linear_1\.", ".mlp.0."),
    (r"\.mlp\.linear_2\.", ".mlp.3."),
)

StateDict = dict[str, torch.Tensor]


def load_pretrained(
    network: nn.Module, checkpoint: Checkpoint, architecture: str, head_tensors: Collection[str]
) -> None:
    """Load all of the network's weights except its head, and print what was ignored or chosen.

    Args:
        architecture: the network's name, for messages.
        head_tensors: names of the tensors whose shape depends on the number of classes.

    Raises:
        BaseModelError: the checkpoint's backbone is not of this architecture.
    """
    target = {name: tensor for name, tensor in network.state_dict().items() if tensor.is_floating_point()}
    mismatch_message = f"{checkpoint.path} does not fit {architecture}"
    weights, ignored = _read_network_tensors(checkpoint, _renamer(network, architecture), target.keys())
    try:
        weights = _adapt_to_network(weights, network, architecture)
    except (RuntimeError, ValueError, LookupError, AssertionError, AttributeError, TypeError) as error:
        detail = " ".join(str(error).split())[:300]
        remedy = advise(checkpoint.path, architecture, {}, {})
        raise BaseModelError(f"{mismatch_message}: {detail}", remedy=remedy) from error

    # The module with the head can have further layers, as MobileNetV3's `classifier` does. Fine-tuning often replaces
    # it as a whole, so its other layers are loaded only if all of them still fit.
    classifier_modules = {top_level_module(name) for name in head_tensors}
    expected = {name: shape for name, shape in _shapes(target).items() if name not in head_tensors}
    actual = _shapes(weights)
    classifier_tensors = [name for name in expected if top_level_module(name) in classifier_modules]
    is_classifier_replaced = any(actual.get(name) != expected[name] for name in classifier_tensors)
    if is_classifier_replaced:
        expected = {name: shape for name, shape in expected.items() if name not in classifier_tensors}

    network_modules = {top_level_module(name) for name in target}
    if is_timm(architecture):  # timm keeps an Identity in place of each optional layer, such as CLIP's `norm_pre`
        network_modules |= {name for name, _ in network.named_children()}
    for name in weights.keys() - expected.keys():
        if top_level_module(name) in classifier_modules:
            del actual[name]
        elif is_auxiliary(name, network_modules):
            del actual[name]
            ignored.append(name)
    mismatch = describe_mismatch(expected, actual)
    if mismatch:
        raise BaseModelError(
            f"{mismatch_message}: {mismatch}", remedy=advise(checkpoint.path, architecture, expected, actual)
        )

    with torch.no_grad():
        for name in expected:
            target[name].copy_(weights[name])
    for note in checkpoint.notes:
        print_line(note)
    if ignored:
        print_line(f"{checkpoint.path}: ignored {describe_tensors(sorted(ignored))} outside the backbone")
    if is_classifier_replaced:
        print_line(f"{checkpoint.path} has another classifier: {describe_tensors(classifier_tensors)} start untrained")


def _read_network_tensors(
    checkpoint: Checkpoint, rename: Callable[[str], str], network_names: Collection[str]
) -> tuple[StateDict, list[str]]:
    """Return the floating-point tensors under the network's prefix, renamed, and the names of those outside it."""
    try:
        prefix = find_prefix(checkpoint, lambda name: rename(name) in network_names)
    except ArtifactError as error:
        raise BaseModelError(error.message, remedy=error.remedy) from error
    weights = {}
    outside = []
    for name, tensor in checkpoint.tensors.items():
        if not name.startswith(prefix):
            outside.append(name)
        elif tensor.is_float:
            weights[rename(strip_wrappers(name.removeprefix(prefix)))] = to_torch(tensor)
    return weights, outside


def _renamer(network: nn.Module, architecture: str) -> Callable[[str], str]:
    """Return the function that translates a checkpoint's tensor names to the network's."""
    if isinstance(network, dinov2.Dinov2):
        return dinov2.rename_published
    if is_timm(architecture) and is_plain_vit(network):
        return timm_weights.rename_transformers
    return partial(_rename_torchvision, [name for name, _ in network.named_children()])


def _rename_torchvision(child_names: list[str], name: str) -> str:
    # `nn.Sequential(*list(model.children())[:-1])`, the usual way to remove a head, numbers the children.
    child, _, remainder = name.partition(".")
    if child.isdecimal() and int(child) < len(child_names):
        name = f"{child_names[int(child)]}.{remainder}"
    for pattern, replacement in LEGACY_TORCHVISION_RENAMES:
        name = re.sub(pattern, replacement, name)
    return name


def _adapt_to_network(weights: StateDict, network: nn.Module, architecture: str) -> StateDict:
    """Interpolate position embeddings to the network's input size, and convert attention."""
    if is_timm(architecture):
        return timm_weights.convert_to_backbone(weights, network)
    if isinstance(network, dinov2.Dinov2):
        return dinov2.convert_published(weights, network.image_size)
    if isinstance(network, VisionTransformer) and "encoder.pos_embedding" in weights:
        return dict(interpolate_embeddings(network.image_size, network.patch_size, weights))
    return weights


def _shapes(tensors: Mapping[str, torch.Tensor]) -> dict[str, Shape]:
    return {name: tuple(tensor.shape) for name, tensor in tensors.items()}
