"""DINOv2 (arXiv 2304.07193): vision transformers that learnt from 142 million images without labels.

The network is torchvision's VisionTransformer, with LayerScale either kept in `ScaledBlock`s or folded into the layers
before it. The head takes the class token and the mean of the patch tokens, side by side.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn import functional
from torchvision.models import VisionTransformer
from torchvision.models.vision_transformer import EncoderBlock

from datavector.artifacts.layer_scale import scaled_layers

PATCH = 14  # pixels
SIZE = 126  # of the input, by default; the published weights were trained with 518
BLOCK_NAME = "encoder.layers.encoder_layer_{}"
BLOCK_INDEX = re.compile(re.escape(BLOCK_NAME.format("")) + r"(\d+)\.")
BLOCK_LAYERS = ("ln_1", "self_attention", "ln_2", "mlp")  # all of a block but its LayerScale
NORM, HEAD = "encoder.ln", "heads.head"

# From names in published weights to torchvision's. There are two kinds: transformers' Dinov2Model has
# "encoder.layer.0.norm1.weight", and what the authors published has "blocks.0.norm1.weight".
RENAMED = (
    (r"^dinov2\.", ""),
    (r"^(embeddings\.)?cls_token$", "class_token"),
    (r"^(embeddings\.position_embeddings|pos_embed)$", "encoder.pos_embedding"),
    (r"^(embeddings\.patch_embeddings\.projection|patch_embed\.proj)\.", "conv_proj."),
    (r"^(layer)?norm\.", f"{NORM}."),
    (r"^(?:encoder\.layer|blocks)\.(\d+)\.", lambda found: f"{BLOCK_NAME.format(found[1])}."),
    (r"\.norm([12])\.", r".ln_\1."),
    (r"\.(?:attention\.attention|attn)\.(query|key|value|qkv)\.", r".\1."),
    (r"\.(attention\.output\.dense|attn\.proj)\.", ".self_attention.out_proj."),
    (r"\.mlp\.fc1\.", ".mlp.0."),
    (r"\.mlp\.fc2\.", ".mlp.3."),
    (r"\.(?:layer_scale|ls)([12])\.(?:lambda1|gamma)$", r".scale_\1"),
)
UNUSED = re.compile(r"(^|\.)mask_token$|^classifier\.")


@dataclass(frozen=True)
class Shape:
    """The size of a network of this kind."""

    width: int
    blocks: int
    heads: int


SHAPES = {
    "dinov2_small": Shape(width=384, blocks=12, heads=6),
    "dinov2_base": Shape(width=768, blocks=12, heads=12),
    "dinov2_large": Shape(width=1024, blocks=24, heads=16),
}


class ScaledBlock(nn.Module):
    """A transformer block with LayerScale. It takes over the layers of one of torchvision's, and their names."""

    def __init__(self, block: EncoderBlock, width: int) -> None:
        super().__init__()
        self.ln_1 = block.ln_1
        self.self_attention = block.self_attention
        self.ln_2 = block.ln_2
        self.mlp = block.mlp
        self.scale_1 = nn.Parameter(torch.ones(width))
        self.scale_2 = nn.Parameter(torch.ones(width))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Map tokens of shape (images, tokens, width) to the same shape."""
        attention = self.self_attention  # its own `forward` would copy the tokens several times
        projected = functional.linear(self.ln_1(tokens), attention.in_proj_weight, attention.in_proj_bias)
        query, key, value = (
            torch.unflatten(part, 2, (attention.num_heads, -1)).transpose(1, 2) for part in projected.chunk(3, dim=2)
        )
        attended = functional.scaled_dot_product_attention(query, key, value).transpose(1, 2).flatten(2)
        tokens = tokens + attention.out_proj(attended) * self.scale_1
        output: torch.Tensor = tokens + self.mlp(self.ln_2(tokens)) * self.scale_2
        return output


class Dinov2(VisionTransformer):  # type: ignore[misc]  # torchvision has no types
    """A classifier that maps normalised images to logits.

    Args:
        layer_scale: keep LayerScale as tensors of its own; else it is folded into the weights.

    Attributes:
        frozen: number of blocks, from the first on, that are never trained.
        patch_dropout: share of the patches that are left out in training mode.
    """

    def __init__(self, shape: Shape, classes: int, size: int, *, layer_scale: bool = False) -> None:
        super().__init__(size, PATCH, shape.blocks, shape.heads, shape.width, 4 * shape.width, num_classes=classes)
        self.heads.head = nn.Linear(2 * shape.width, classes)
        self.frozen = 0
        self.patch_dropout = 0.0
        if layer_scale:
            for index, block in enumerate(self.encoder.layers):
                self.encoder.layers[index] = ScaledBlock(block, shape.width)

    def embed(self, images: torch.Tensor) -> torch.Tensor:
        """The frozen blocks' output for images: shape (images, tokens, width)."""
        patches = self._process_input(images)
        number = patches.shape[0]  # `len` would fix the number for torch's exporter, which then has to begin again
        tokens: torch.Tensor = torch.cat([self.class_token.expand(number, -1, -1), patches], dim=1)
        tokens = tokens + self.encoder.pos_embedding
        if self.training and self.patch_dropout:
            tokens = drop_patches(tokens, self.patch_dropout)
        for block in self.encoder.layers[: self.frozen]:
            tokens = block(tokens)
        return tokens

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """The logits of images, or of the output of `embed`."""
        tokens = self.embed(inputs) if inputs.dim() == 4 else inputs
        for block in self.encoder.layers[self.frozen :]:
            tokens = block(tokens)
        tokens = self.encoder.ln(tokens)
        logits: torch.Tensor = self.heads(torch.cat([tokens[:, 0], tokens[:, 1:].mean(dim=1)], dim=1))
        return logits


def drop_patches(tokens: torch.Tensor, share: float) -> torch.Tensor:
    """Keep the class token, and a random choice of each image's patch tokens. Shape: (images, tokens, width)."""
    images, patches, width = tokens.shape[0], tokens.shape[1] - 1, tokens.shape[2]
    count = max(1, round((1 - share) * patches))
    kept = 1 + torch.rand(images, patches, device=tokens.device).argsort(dim=1)[:, :count, None]
    return torch.cat([tokens[:, :1], tokens.gather(1, kept.expand(-1, -1, width))], dim=1)


def all_blocks(shape: Shape) -> tuple[str, ...]:
    """The parts of the network that full fine-tuning trains: all but the embedding and LayerScale."""
    layers = (f"{BLOCK_NAME.format(index)}.{layer}" for index in range(shape.blocks) for layer in BLOCK_LAYERS)
    return (*layers, NORM, HEAD)


def blocks_above(shape: Shape, tensor: str) -> int:
    """The number of blocks between a trained tensor and the head."""
    match = BLOCK_INDEX.match(tensor)
    return shape.blocks - 1 - int(match[1]) if match else 0


def last_blocks(shape: Shape, count: int) -> tuple[str, ...]:
    """The parts of the network that are trained: the last `count` blocks and the layers after them."""
    return (*(BLOCK_NAME.format(index) for index in range(shape.blocks - count, shape.blocks)), NORM, HEAD)


def count_frozen(shape: Shape, trained: Sequence[str]) -> int:
    """The number of blocks before the first trained one, given the parts that `last_blocks` names."""
    return next((index for index in range(shape.blocks) if BLOCK_NAME.format(index) in trained), shape.blocks)


def convert(state: Mapping[str, torch.Tensor], size: int, *, layer_scale: bool = False) -> dict[str, torch.Tensor]:
    """Convert published weights for a `Dinov2` with these arguments. Tensors of other networks keep their names."""
    tensors = {_rename(name): tensor for name, tensor in state.items() if not UNUSED.search(name)}
    for block in [name.removesuffix(".scale_1") for name in tensors if name.endswith(".scale_1")]:
        for kind in ("weight", "bias"):
            parts = [tensors.pop(f"{block}.{part}.{kind}", None) for part in ("qkv", "query", "key", "value")]
            tensors[f"{block}.self_attention.in_proj_{kind}"] = torch.cat([part for part in parts if part is not None])
    if not layer_scale:
        for scale, layer in scaled_layers(tensors).items():
            factors = tensors.pop(scale)
            tensors[f"{layer}.weight"] = tensors[f"{layer}.weight"] * factors[:, None]
            tensors[f"{layer}.bias"] = tensors[f"{layer}.bias"] * factors
    if "encoder.pos_embedding" in tensors:
        tensors["encoder.pos_embedding"] = _resize(tensors["encoder.pos_embedding"], size // PATCH)
    return tensors


def _rename(name: str) -> str:
    for pattern, replacement in RENAMED:
        name = re.sub(pattern, replacement, name)
    return name


def _resize(places: torch.Tensor, side: int) -> torch.Tensor:
    """Interpolates position embeddings to `side` x `side` patches, as the package transformers does."""
    before = math.isqrt(places.shape[1] - 1)
    if before == side:
        return places
    grid = places[:, 1:].reshape(1, before, before, -1).permute(0, 3, 1, 2)
    grid = functional.interpolate(grid, (side, side), mode="bicubic", align_corners=False)
    return torch.cat([places[:, :1], grid.permute(0, 2, 3, 1).flatten(1, 2)], dim=1)
