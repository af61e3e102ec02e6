"""How much noise a pretrained network bears on its vectors (`datavector.artifacts.vector_noise`).

The level is the highest of `LEVELS` at which the features of generated images move by at most half their variance, so
measuring it needs no patient's image. Networks differ widely: DINOv2-S trains well with 8%, and 1% destroys ResNet-50.
"""

import hashlib
from collections.abc import Mapping, Sequence

import torch
from torch import nn
from torch.func import functional_call
from torch.nn import functional

from datavector.artifacts.base_model import Input
from datavector.artifacts.vector_noise import DINOV2_SMALL_NOISE
from datavector.backbones.dinov2 import Dinov2
from datavector.backbones.factory import batchnorm_modules, preprocess

LEVELS = (0.08, 0.04, 0.02, 0.01)
MAX_MOVEMENT = 0.5
NUM_IMAGES = 32
NUM_DRAWS = 2
BATCH_SIZE = 8
# The SHA-256 of the published DINOv2-S's class token, which is the same in every file format and at every input size.
DINOV2_SMALL_SHA256 = "ed49ce51bbafb12dbb08dc18679180fef4526b7698132c276f2ea1a6900f6865"


@torch.no_grad()
def measure_noise_level(network: nn.Module, trained: Sequence[str], head: str, input_: Input) -> float:
    """Return the level for a network; 0 if it bears none. `trained` and `head` are as in `BaseModelFolder`."""
    if _is_published_dinov2_small(network):
        return DINOV2_SMALL_NOISE
    generator = torch.Generator().manual_seed(0)
    images = _generate_images(input_, generator)
    prefixes = tuple(f"{module}." for module in trained)
    parameters = network.named_parameters()
    matrices = {name: tensor for name, tensor in parameters if tensor.ndim > 1 and f"{name}.".startswith(prefixes)}
    clean = _compute_features(network, head, images, {})
    variance = float(clean.var(dim=0).sum())

    def measure_movement(level: float) -> float:
        noisy_matrices = {
            name: matrix + level * matrix.square().mean().sqrt() * torch.randn(matrix.shape, generator=generator)
            for name, matrix in matrices.items()
        }
        noisy = _compute_features(network, head, images, noisy_matrices)
        return float((noisy - clean).square().sum(dim=1).mean())

    for level in LEVELS:
        movement = sum(measure_movement(level) for _ in range(NUM_DRAWS)) / NUM_DRAWS
        if movement <= MAX_MOVEMENT * variance:
            return level
    return 0.0


@torch.no_grad()
def calibrate_batchnorm(network: nn.Module, input_: Input) -> None:
    """Set the BatchNorm statistics of random weights from generated images. With the defaults, features vanish."""
    network.eval()
    layers = batchnorm_modules(network)
    for layer in layers:
        layer.momentum = 1.0
        layer.train()
    if layers:
        network(_generate_images(input_, torch.Generator().manual_seed(1)))
    network.eval()


def _generate_images(input_: Input, generator: torch.Generator) -> torch.Tensor:
    """Return normalised images of 8 x 8 random colours, enlarged: shape (NUM_IMAGES, 3, size, size)."""
    colours = 255 * torch.rand(NUM_IMAGES, 3, 8, 8, generator=generator)
    return preprocess(functional.interpolate(colours, input_.size, mode="bicubic").clamp(0, 255), input_)


def _is_published_dinov2_small(network: nn.Module) -> bool:
    if not isinstance(network, Dinov2):
        return False
    return hashlib.sha256(network.class_token.detach().numpy().tobytes()).hexdigest() == DINOV2_SMALL_SHA256


def _compute_features(
    network: nn.Module, head: str, images: torch.Tensor, replacements: Mapping[str, torch.Tensor]
) -> torch.Tensor:
    """Return the head's input, computed with some of the network's tensors replaced."""
    batches: list[torch.Tensor] = []
    with network.eval().get_submodule(head).register_forward_pre_hook(lambda _head, inputs: batches.append(inputs[0])):
        for batch in torch.split(images, BATCH_SIZE):
            functional_call(network, dict(replacements), batch)
    return torch.cat(batches)
