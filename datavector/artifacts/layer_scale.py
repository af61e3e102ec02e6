"""LayerScale (arXiv 2103.17239): a learned per-channel factor on both residual branches of a transformer block.

Folding the factors into the preceding linear layers makes them free at inference. But Adam's step size does not scale
with the weights, so folded blocks would learn up to eight times too fast or too slowly. Base models therefore keep
the factors as frozen tensors, and only a release has them folded. So do some retired base models.
"""

from collections.abc import Iterable

# Within a block: the name of each LayerScale tensor, and the layer whose output it multiplies.
SCALED_LAYERS = {"scale_1": "self_attention.out_proj", "scale_2": "mlp.3"}


def scaled_layers(tensors: Iterable[str]) -> dict[str, str]:
    """Map the LayerScale tensors among these names to the linear layers whose output they multiply."""
    layers = {}
    for name in tensors:
        block, _, parameter = name.rpartition(".")
        if parameter in SCALED_LAYERS:
            layers[name] = f"{block}.{SCALED_LAYERS[parameter]}"
    return layers
