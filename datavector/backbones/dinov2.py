"""DINOv2 (arXiv 2304.07193): vision transformers pretrained by self-supervision on 142 million images.

The network is torchvision's VisionTransformer, with LayerScale in `ScaledBlock`s. The head takes the concatenation of
the class token and the mean of the patch tokens.
"""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn import functional
from torchvision.models import VisionTransformer
from torchvision.models.vision_transformer import EncoderBlock

PATCH_PIXELS = 14
CPU_INPUT_PIXELS = 126  # a third of the work
BLOCK_NAME = "encoder.layers.encoder_layer_{}"
BLOCK_INDEX = re.compile(re.escape(BLOCK_NAME.format("")) + r"(\d+)\.")
BLOCK_LAYERS = ("ln_1", "self_attention", "ln_2", "mlp")  # a block's layers, without LayerScale
FINAL_NORM = "encoder.ln"
HEAD = "heads.head"

# Substitutions that turn published tensor names into torchvision's. The same tensor is "encoder.layer.0.norm1.weight"
# in transformers, "blocks.0.norm1.weight" in timm and the authors' releases, and "blocks.0.0.norm1.weight" in the
# authors' training checkpoints, which group the blocks into chunks.
PUBLISHED_RENAMES = (
    (r"^blocks\.\d+\.(\d+)\.", r"blocks.\1."),
    (r"^(embeddings\.)?cls_token$", "class_token"),
    (r"^(embeddings\.position_embeddings|pos_embed)$", "encoder.pos_embedding"),
    (r"^(embeddings\.patch_embeddings\.projection|patch_embed\.proj)\.", "conv_proj."),
    (r"^(layer)?norm\.", f"{FINAL_NORM}."),
    (r"^(?:encoder\.layer|blocks)\.(\d+)\.", lambda match: f"{BLOCK_NAME.format(match[1])}."),
    (r"\.norm([12])\.", r".ln_\1."),
    (r"\.(?:attention\.attention|attn)\.(query|key|value|qkv)\.", r".\1."),
    (r"\.(attention\.output\.dense|attn\.proj)\.", ".self_attention.out_proj."),
    (r"\.mlp\.fc1\.", ".mlp.0."),
    (r"\.mlp\.fc2\.", ".mlp.3."),
    (r"\.(?:layer_scale|ls)([12])\.(?:lambda1|gamma)$", r".scale_\1"),
)
UNUSED_TENSORS = re.compile(r"(^|\.)mask_token$|^(classifier|head)\.")


@dataclass(frozen=True)
class Dinov2Config:
    """The dimensions of a DINOv2 variant: embedding width, number of blocks, and number of attention heads."""

    width: int
    blocks: int
    heads: int


DINOV2_CONFIGS = {
    "dinov2_small": Dinov2Config(width=384, blocks=12, heads=6),
    "dinov2_base": Dinov2Config(width=768, blocks=12, heads=12),
    "dinov2_large": Dinov2Config(width=1024, blocks=24, heads=16),
}


class ScaledBlock(nn.Module):
    """A transformer block with LayerScale. It reuses the layers, and their names, of a torchvision block."""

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
        attended = self._attend(query, key, value).transpose(1, 2).flatten(2)
        tokens = tokens + attention.out_proj(attended) * self.scale_1
        output: torch.Tensor = tokens + self.mlp(self.ln_2(tokens)) * self.scale_2
        return output

    def _attend(self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
        """Scaled dot-product attention. CPUs avoid torch's fused kernel in bfloat16, whose backward pass is slow."""
        if query.device.type != "cpu" or query.dtype is torch.float32:
            return functional.scaled_dot_product_attention(query, key, value)
        if query.dtype is torch.bfloat16:
            scores = (query / math.sqrt(query.shape[-1])) @ key.transpose(-2, -1)
            return scores.softmax(dim=-1) @ value
        with torch.autocast("cpu", enabled=False):
            return functional.scaled_dot_product_attention(query.float(), key.float(), value.float())


class Dinov2(VisionTransformer):  # type: ignore[misc]  # torchvision has no types
    """A classifier that maps normalised images to logits.

    Args:
        layer_scale: False for a retired base model that has LayerScale folded into its weights.

    Attributes:
        patch_dropout: fraction of the patches that are dropped in training mode.
    """

    def __init__(self, config: Dinov2Config, num_classes: int, size: int, *, layer_scale: bool = True) -> None:
        super().__init__(
            size, PATCH_PIXELS, config.blocks, config.heads, config.width, 4 * config.width, num_classes=num_classes
        )
        self.heads.head = nn.Linear(2 * config.width, num_classes)
        self.patch_dropout = 0.0
        if layer_scale:
            for index, block in enumerate(self.encoder.layers):
                self.encoder.layers[index] = ScaledBlock(block, config.width)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        patches = self._process_input(images)
        batch_size = patches.shape[0]  # `len` would make it static, and force the ONNX exporter to trace again
        tokens: torch.Tensor = torch.cat([self.class_token.expand(batch_size, -1, -1), patches], dim=1)
        tokens = tokens + self.encoder.pos_embedding
        if self.training and self.patch_dropout:
            tokens = drop_patches(tokens, self.patch_dropout)
        tokens = self.encoder.ln(self.encoder.layers(tokens))
        logits: torch.Tensor = self.heads(torch.cat([tokens[:, 0], tokens[:, 1:].mean(dim=1)], dim=1))
        return logits


def drop_patches(tokens: torch.Tensor, drop_fraction: float) -> torch.Tensor:
    """Keep the class token, and a random subset of each image's patch tokens. Shape: (images, tokens, width)."""
    batch_size, num_tokens, width = tokens.shape
    num_patches = num_tokens - 1
    num_kept = max(1, round((1 - drop_fraction) * num_patches))
    shuffled = torch.rand(batch_size, num_patches, device=tokens.device).argsort(dim=1)
    token_indices = 1 + shuffled[:, :num_kept, None]
    return torch.cat([tokens[:, :1], tokens.gather(1, token_indices.expand(-1, -1, width))], dim=1)


def trainable_modules(config: Dinov2Config) -> tuple[str, ...]:
    """Return the modules that are trained: all except the embeddings and LayerScale."""
    layers = (f"{BLOCK_NAME.format(index)}.{layer}" for index in range(config.blocks) for layer in BLOCK_LAYERS)
    return (*layers, FINAL_NORM, HEAD)


def count_blocks_above(config: Dinov2Config, tensor: str) -> int:
    """Count the blocks between a tensor and the head; 0 for a tensor outside the blocks."""
    match = BLOCK_INDEX.match(tensor)
    return config.blocks - 1 - int(match[1]) if match else 0


def rename_published(name: str) -> str:
    """Translate a published tensor name to torchvision's. Unknown names stay unchanged."""
    for pattern, replacement in PUBLISHED_RENAMES:
        name = re.sub(pattern, replacement, name)
    return name


def convert_published(state: Mapping[str, torch.Tensor], size: int) -> dict[str, torch.Tensor]:
    """Fuse query, key and value, and interpolate the position embeddings.

    Args:
        state: published weights, with names translated by `rename_published`.
        size: side of the network's input, in pixels.
    """
    tensors = {name: tensor for name, tensor in state.items() if not UNUSED_TENSORS.search(name)}
    for block in [name.removesuffix(".scale_1") for name in tensors if name.endswith(".scale_1")]:
        for kind in ("weight", "bias"):
            parts = [tensors.pop(f"{block}.{part}.{kind}", None) for part in ("qkv", "query", "key", "value")]
            tensors[f"{block}.self_attention.in_proj_{kind}"] = torch.cat([part for part in parts if part is not None])
    if "encoder.pos_embedding" in tensors:
        tensors["encoder.pos_embedding"] = _interpolate_positions(
            tensors["encoder.pos_embedding"], size // PATCH_PIXELS
        )
    return tensors


def _interpolate_positions(embeddings: torch.Tensor, side: int) -> torch.Tensor:
    """Interpolate position embeddings to `side` x `side` patches, exactly as the transformers library does."""
    stored_side = math.isqrt(embeddings.shape[1] - 1)
    if stored_side == side:
        return embeddings
    grid = embeddings[:, 1:].reshape(1, stored_side, stored_side, -1).permute(0, 3, 1, 2)
    grid = functional.interpolate(grid, (side, side), mode="bicubic", align_corners=False)
    return torch.cat([embeddings[:, :1], grid.permute(0, 2, 3, 1).flatten(1, 2)], dim=1)
