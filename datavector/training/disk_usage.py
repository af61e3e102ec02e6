"""The disk space that training takes."""

from __future__ import annotations

from datavector.artifacts.base_model import BaseModel

# Files in a training's folder: the result, which is there once training is done, and the frozen layers' output for the
# images, which has a part of the training's key in its name.
RESULT, FROZEN = "result.json", "frozen-{}.bin"
# Beside the base model: the kept epoch's weights, and two checkpoints while one replaces the other. A checkpoint has
# the weights that are trained, and two moments of the optimiser.
TUNED_SIZES = 1 + 2 * 3


def room(weights: int, images: int = 0, size: int = 0, *, tuned: int | None = None) -> int:
    """Bytes that an agent's state folder needs.

    Args:
        weights: bytes of the base model.
        images: number of decoded images that are kept there.
        size: their side in pixels.
        tuned: bytes of the base model's tensors that are trained; None if that is not known yet, and then all count.
    """
    return weights + TUNED_SIZES * (weights if tuned is None else tuned) + images * 3 * size * size


def room_for_frozen(base: BaseModel, images: int) -> int:
    """Bytes of the frozen layers' output for images, two for each number; 0 if there are no frozen layers.

    The output is removed when training is done.
    """
    return 2 * images * base.layout.by_name["encoder.pos_embedding"].elements if base.caches_tokens else 0
