"""Convert checkpoints to the tensors of a timm backbone: Hugging Face ViT, DINOv2 and CLIP, and other input sizes."""

import re
import sys

import torch
from torch import nn

from datavector.backbones.timm_network import is_plain_vit

StateDict = dict[str, torch.Tensor]

# From the names in transformers' files, and in its version 5 modules, to timm's. Register tokens and SwiGLU get the
# names of DINOv2's authors, which timm converts itself.
TRANSFORMERS_RENAMES = (
    (r"^embeddings\.(cls_token|mask_token|register_tokens)$", r"\1"),
    (r"^embeddings\.class_embedding$", "cls_token"),
    (r"^embeddings\.position_embedding(s|\.weight)$", "pos_embed"),
    (r"^embeddings\.patch_embedding(s\.projection)?\.", "patch_embed.proj."),
    (r"^pre_layrnorm\.", "norm_pre."),  # transformers' spelling
    (r"^(post_)?layernorm\.", "norm."),
    (r"^(?:encoder\.layers?|layers)\.(\d+)\.", r"blocks.\1."),
    (r"\.layer_norm([12])\.", r".norm\1."),
    (r"\.self_attn\.", ".attention."),
    (r"\.layernorm_before\.", ".norm1."),
    (r"\.layernorm_after\.", ".norm2."),
    (r"\.attention\.(?:attention\.)?([qkv])(?:uery|ey|alue|_proj)\.", r".attn.\1."),
    (r"\.attention\.(?:output\.dense|o_proj|out_proj)\.", ".attn.proj."),
    (r"\.intermediate\.dense\.", ".mlp.fc1."),
    (r"\.output\.dense\.", ".mlp.fc2."),
    (r"\.mlp\.weights_in\.", ".mlp.w12."),
    (r"\.mlp\.weights_out\.", ".mlp.w3."),
    (r"\.layer_scale([12])\.lambda1$", r".ls\1.gamma"),
)
PATCH_PROJECTION = "patch_embed.proj.weight"


def rename_transformers(name: str) -> str:
    """Translate the name of a tensor of transformers' ViT, DINOv2 or CLIP to timm's. Other names stay unchanged."""
    for pattern, replacement in TRANSFORMERS_RENAMES:
        name = re.sub(pattern, replacement, name)
    return name


def convert_to_backbone(weights: StateDict, backbone: nn.Module) -> StateDict:
    """Convert weights that do not fit as they are, with the function that timm applies to its own downloads.

    That function interpolates position embeddings and relative position biases to the backbone's input size, and
    translates the checkpoints of the architecture's authors. The caller checks whether the result fits.
    """
    if is_plain_vit(backbone):
        weights = _replace_final_norm(_unsqueeze_embeddings(_fuse_qkv(weights)), backbone)
    convert = getattr(sys.modules[type(backbone).__module__], "checkpoint_filter_fn", None)
    if convert is None or _count_fitting(weights, backbone) == _count_fitting(backbone.state_dict(), backbone):
        return weights
    # The position embeddings of float16 checkpoints must be interpolated in float32.
    converted: StateDict = convert({name: tensor.float() for name, tensor in weights.items()}, backbone)
    if PATCH_PROJECTION in weights and weights[PATCH_PROJECTION].dim() == 4:
        # timm would also resample the patch size, and so accept the weights of another architecture.
        converted[PATCH_PROJECTION] = weights[PATCH_PROJECTION]
    return converted if _count_fitting(converted, backbone) >= _count_fitting(weights, backbone) else weights


def _count_fitting(weights: StateDict, backbone: nn.Module) -> int:
    """Count the backbone's floating-point tensors that `weights` has, in the same shape."""
    return sum(
        tensor.is_floating_point() and name in weights and weights[name].shape == tensor.shape
        for name, tensor in backbone.state_dict().items()
    )


def _unsqueeze_embeddings(weights: StateDict) -> StateDict:
    """Give the class token and position embeddings timm's shape, (1, tokens, width). CLIP omits the leading axes."""
    return {
        name: tensor.reshape(1, -1, tensor.shape[-1]) if name in ("cls_token", "pos_embed") else tensor
        for name, tensor in weights.items()
    }


def _replace_final_norm(weights: StateDict, backbone: nn.Module) -> StateDict:
    """Prepare a masked autoencoder for average pooling as its authors do (arXiv 2111.06377).

    The encoder's final LayerNorm is dropped, and the backbone's new one follows the pooling.
    """
    fc_norm = {name: tensor for name, tensor in backbone.state_dict().items() if name.startswith("fc_norm.")}
    if not fc_norm or not any(name.startswith("decoder_") for name in weights):
        return weights
    return fc_norm | {name: tensor for name, tensor in weights.items() if not name.startswith("norm.")}


def _fuse_qkv(weights: StateDict) -> StateDict:
    """Concatenate separate query, key and value projections, as timm stores them."""
    fused = dict(weights)
    for name in weights:
        block, separator, kind = name.partition(".attn.q.")
        if separator:
            fused[f"{block}.attn.qkv.{kind}"] = torch.cat([fused.pop(f"{block}.attn.{part}.{kind}") for part in "qkv"])
    return fused
