"""Images of three colours, and a small network that can learn them."""

from __future__ import annotations

from pathlib import Path

import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.base_creation.create_base import create_base
from datavector.data import DecodedImages, ImageRecord
from datavector.labels import Classes

SIZE = 32
CLASSES = Classes(("dark", "red", "bright"))
COLOURS = ((40, 40, 40), (200, 40, 40), (200, 200, 200))


def colour_base(folder: Path) -> BaseModelFolder:
    """Create a MobileNetV3 base model: it has BatchNorm and dropout, and is fast at 32 pixels."""
    return create_base(
        folder,
        name="colours",
        architecture="mobilenet_v3_small",
        classes=CLASSES,
        weights="random",
        size=SIZE,
        measured_noise=0,
    )


def noisy_colours(num_images: int, seed: int, size: int = SIZE) -> DecodedImages:
    """Generate images of one colour plus uniform noise. The labels cycle through the classes."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.arange(num_images) % len(CLASSES)
    noise = torch.randint(-40, 41, (num_images, 3, size, size), generator=generator)
    pixels = (torch.tensor(COLOURS)[labels][:, :, None, None] + noise).clamp(0, 255).to(torch.uint8)
    records = tuple(ImageRecord(Path(f"{index}.png"), (CLASSES[label],)) for index, label in enumerate(labels.tolist()))
    return DecodedImages(pixels, labels, records, ())
