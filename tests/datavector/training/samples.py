"""Images of three colours, and a small network that can learn them."""

from pathlib import Path

import numpy as np
import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.reference_images import ReferenceImages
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


def reference_set(images: DecodedImages) -> ReferenceImages:
    """Convert labelled images or cases to a reference set, of which the last fifth is held out."""
    is_held_out = np.arange(len(images.labels)) >= 0.8 * len(images.labels)
    sizes = np.array(images.case_sizes, dtype=np.int64)
    return ReferenceImages(images.images.permute(0, 2, 3, 1).numpy(), images.labels.numpy(), is_held_out, sizes)
