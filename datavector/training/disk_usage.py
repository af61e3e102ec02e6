"""Estimates of the disk space that training needs."""

from datavector.artifacts.base_model import BaseModelFolder

# Files in a run's folder.
RESULT_FILE = "result.json"  # Exists once training has finished.
TUNED_WEIGHTS_FILE = "tuned.safetensors"

# Peak disk usage in copies of the trainable weights: the best epoch's weights, plus two checkpoints while one replaces
# the other. A checkpoint holds the weights and AdamW's two moments.
PEAK_TRAINABLE_COPIES = 1 + 2 * 3
RETRAINING_COPIES = 4  # The first training's weights, own model and vector stay, and the merged model is downloaded.


def estimate_state_bytes(
    model_bytes: int, num_images: int = 0, image_size: int = 0, *, trainable_bytes: int | None = None
) -> int:
    """Estimate the size of an agent's state folder in bytes.

    Args:
        model_bytes: Size of the base model's weights.
        num_images: Number of decoded images in the image cache.
        image_size: Their side length in pixels.
        trainable_bytes: Size of the trainable tensors. None, if it is not known yet, assumes that all are trainable.
    """
    if trainable_bytes is None:
        trainable_bytes = model_bytes
    image_bytes = num_images * 3 * image_size * image_size
    return model_bytes + PEAK_TRAINABLE_COPIES * trainable_bytes + image_bytes


def retraining_bytes(base: BaseModelFolder) -> int:
    """Return the space that retraining from a merged model needs beyond the first training."""
    return RETRAINING_COPIES * base.trainable_layout.size
