"""Changes training images at random, so that a network learns from each image more than once.

A whole batch is changed at once, on the device of the network.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch.nn import functional

from datavector.artifacts.base_model import Mirror
from datavector.artifacts.training_recipe import Augmentation

DRAWS = 8  # numbers that change an image
MIRRORS: Mapping[Mirror, tuple[bool, bool]] = {  # left-right, upside down
    "none": (False, False),
    "left-right": (True, False),
    "both": (True, True),
}


def draw(seed: int, data_pass: int, indices: Sequence[int]) -> torch.Tensor:
    """Random numbers from -1 to 1, shape (images, DRAWS). Those of an image depend only on seed, pass and index."""
    seeds = [seed_from(seed, "image", data_pass, index) for index in indices]
    rows = [np.random.default_rng(image_seed).uniform(-1, 1, DRAWS) for image_seed in seeds]
    return torch.from_numpy(np.array(rows, dtype=np.float32).reshape(-1, DRAWS))


def change(images: torch.Tensor, draws: torch.Tensor, mirror: Mirror, ranges: Augmentation) -> torch.Tensor:
    """The images turned, moved, scaled, brighter or darker, with other contrast, and mirrored if labels stay true then.

    Args:
        images: uint8, shape (images, 3, size, size).
        draws: a row for each image, as from `draw`, on the same device. Rows of 0 give the middle of each range.
    Returns:
        float32, from 0 to 255.
    """
    angle, scale, right, down, brightness, contrast, *flips = draws.unbind(dim=1)
    angle = angle * math.radians(ranges.degrees)
    scale = 1 / (ranges.zoom + ranges.zoom_spread * scale)
    cosine, sine = scale * angle.cos(), scale * angle.sin()
    right, down = 2 * ranges.shift * right, 2 * ranges.shift * down  # the side goes from -1 to 1
    # For each place in the new image its place in the old one: across and down.
    across = torch.stack([cosine, sine, -cosine * right - sine * down], dim=1)
    downward = torch.stack([-sine, cosine, sine * right - cosine * down], dim=1)
    sides = [1 - 2 * (flip < 0) * allowed for flip, allowed in zip(flips, MIRRORS[mirror], strict=True)]
    places = torch.stack([across, downward], dim=1) * torch.stack(sides, dim=1).unsqueeze(dim=2)
    grid = functional.affine_grid(places, list(images.shape), align_corners=False)
    mode, padding = ("bilinear", "reflection") if ranges.smooth else ("nearest", "zeros")
    changed = functional.grid_sample(images.float(), grid, mode=mode, padding_mode=padding, align_corners=False)
    changed = (changed * (1 + ranges.light * brightness).view(-1, 1, 1, 1)).clamp(0, 255)
    middle = changed.mean(dim=(1, 2, 3), keepdim=True)
    return (middle + (changed - middle) * (1 + ranges.light * contrast).view(-1, 1, 1, 1)).clamp(0, 255)


def seed_from(*parts: object) -> int:
    """A seed of 63 bits that depends on all parts, such as `seed_from(0, "order", epoch)`."""
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=8).digest(), "little") >> 1
