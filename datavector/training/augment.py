"""Reproducible data augmentation, applied to a whole batch at once on the training device."""

import hashlib
import math
from collections.abc import Sequence

import numpy as np
import torch
from torch.nn import functional

from datavector.artifacts.base_model import MirrorMode
from datavector.artifacts.training_recipe import Augmentation

# Per image: rotation, zoom, x shift, y shift, brightness, contrast, horizontal flip, vertical flip.
NUM_AUGMENTATION_PARAMS = 8


def sample_augmentation_params(seed: int, data_pass: int, indices: Sequence[int]) -> torch.Tensor:
    """Draw the augmentation parameters of some samples, uniformly from -1 to 1.

    A sample's parameters depend only on the seed, the number of the pass over the data, and the sample's index.

    Returns:
        float32 `(len(indices), NUM_AUGMENTATION_PARAMS)`.
    """
    rows = []
    for index in indices:
        generator = np.random.default_rng(derive_seed(seed, "image", data_pass, index))
        rows.append(generator.uniform(-1, 1, NUM_AUGMENTATION_PARAMS))
    return torch.from_numpy(np.array(rows, dtype=np.float32).reshape(-1, NUM_AUGMENTATION_PARAMS))


def augment_batch(images: torch.Tensor, params: torch.Tensor, mirror: MirrorMode, ranges: Augmentation) -> torch.Tensor:
    """Apply a random affine transform, flips, and brightness and contrast jitter.

    Args:
        images: uint8 `(num_images, 3, size, size)`.
        params: `(num_images, NUM_AUGMENTATION_PARAMS)` on the same device. -1 and 1 select the ends of each range.
        mirror: The flips that preserve the labels.
        ranges: Strength of each transform.

    Returns:
        float32 images with values from 0 to 255.
    """
    rotation, zoom, shift_x, shift_y, brightness, contrast, flip_x, flip_y = params.unbind(dim=1)

    angle = rotation * math.radians(ranges.degrees)
    scale = 1 / (ranges.zoom + ranges.zoom_spread * zoom)
    cosine = scale * angle.cos()
    sine = scale * angle.sin()
    offset_x = 2 * ranges.shift * shift_x  # Grid coordinates run from -1 to 1, so a side has length 2.
    offset_y = 2 * ranges.shift * shift_y
    # The rows of the affine matrix, which maps output coordinates to input coordinates.
    row_x = torch.stack([cosine, sine, -cosine * offset_x - sine * offset_y], dim=1)
    row_y = torch.stack([-sine, cosine, sine * offset_x - cosine * offset_y], dim=1)
    if mirror in ("left-right", "both"):
        row_x = torch.where(flip_x.unsqueeze(1) < 0, -row_x, row_x)
    if mirror == "both":
        row_y = torch.where(flip_y.unsqueeze(1) < 0, -row_y, row_y)

    grid = functional.affine_grid(torch.stack([row_x, row_y], dim=1), list(images.shape), align_corners=False)
    warped = functional.grid_sample(images.float(), grid, padding_mode="reflection", align_corners=False)

    brightness_factor = (1 + ranges.light * brightness).view(-1, 1, 1, 1)
    contrast_factor = (1 + ranges.light * contrast).view(-1, 1, 1, 1)
    brightened = (warped * brightness_factor).clamp(0, 255)
    mean = brightened.mean(dim=(1, 2, 3), keepdim=True)
    return (mean + (brightened - mean) * contrast_factor).clamp(0, 255)


def derive_seed(*parts: object) -> int:
    """Hash the arguments into a 63-bit seed: `derive_seed(seed, "order", epoch)`."""
    digest = hashlib.blake2b(repr(parts).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 1
