"""LayerScale (arXiv 2103.17239): a factor for each channel of a transformer block's two residual branches.

Multiplied into the layer before it, it costs no time. But Adam's steps do not scale with the weights, so folded blocks
would learn up to eight times too fast or too slowly. Base models that train all blocks therefore keep the factors as
frozen tensors, and only the ONNX graph has them folded.
"""

from __future__ import annotations

from collections.abc import Iterable

SCALED_LAYERS = {"scale_1": "self_attention.out_proj", "scale_2": "mlp.3"}  # by the factors' name within a block


def scaled_layers(tensors: Iterable[str]) -> dict[str, str]:
    """Map the LayerScale tensors among these names to the linear layers whose output they multiply."""
    layers = {}
    for name in tensors:
        block, _, leaf = name.rpartition(".")
        if leaf in SCALED_LAYERS:
            layers[name] = f"{block}.{SCALED_LAYERS[leaf]}"
    return layers
