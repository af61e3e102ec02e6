"""Synthetic probe images, and the comparison of two runtimes' logits for them.

A release contains its probes with the logits computed at export, so that users can check that their machine computes
the same logits (parity). No probe is a hospital's image.

Tests: tests/datavector/release/test_write.py, tests/datavector/release/test_verify.py.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.errors import ReleaseError

ImageArray = NDArray[Any]
"""uint8, shape (batch, height, width, 3); for raw values such as Hounsfield units float32, without the 3."""
Logits = NDArray[np.float32]
Probes = tuple[list[ImageArray], list[Logits]]
"""Batches of images, and the logits of each."""

SHAPES = ((128, 128), (61, 147), (224, 168))  # height, width
IMAGES_PER_SHAPE = 3
PHOTOGRAPH_SHAPE = (1200, 1700)  # one large image exposes runtimes that downsample differently
GRAIN_PERIOD = (4, 64)  # rows and columns after which that image's noise repeats, so that it compresses well
SEED = 20240819

TOLERANCE = 1e-3  # largest allowed difference between two runtimes' logits, if their spread is about 1
SPREAD_FLOOR = 1e-4  # a comparison is meaningless if logits vary less than this over the probes


@dataclass(frozen=True)
class Parity:
    """The difference between two runtimes' logits for the probes.

    Attributes:
        max_abs_difference: over all probes and classes.
        logit_spread: the standard deviation of a class's logit over the probes; the smallest of all classes.
    """

    max_abs_difference: float
    logit_spread: float

    @property
    def spread_ok(self) -> bool:
        """True if the logits depend on the image. If they do not, any two constant models agree."""
        return bool(self.logit_spread > SPREAD_FLOOR)  # False for NaN

    @property
    def allowed(self) -> float:
        """The largest difference that rounding can explain.

        float32 rounding error grows with the logits, but must stay small compared with the differences between images.
        """
        return min(TOLERANCE * max(1.0, self.logit_spread), 0.1 * self.logit_spread)

    @property
    def difference_ok(self) -> bool:
        return bool(self.max_abs_difference <= self.allowed)


def generate_probes(input: Input) -> list[ImageArray]:
    """Generate the probes: batches of smooth random colours, and one large image with fine noise.

    For models that take raw ("measured") values, the probes span the model's intensity window and slightly exceed it.

    Returns:
        A batch of IMAGES_PER_SHAPE images for each of SHAPES, and a batch of one image of PHOTOGRAPH_SHAPE.
    """
    batches = [
        np.stack([_draw(IMAGES_PER_SHAPE * batch + index, height, width) for index in range(IMAGES_PER_SHAPE)])
        for batch, (height, width) in enumerate(SHAPES)
    ]
    batches.append(_draw_photograph(IMAGES_PER_SHAPE * len(SHAPES))[None])
    if input.values != "measured":
        return batches
    low, high = input.window or (0, 1000)  # without a fixed window the model rescales each image: any range will do
    # Grey levels 0 to 255 become about -0.1 to 1.2 of the window.
    return [(low + (high - low) * (images.mean(axis=3) / 200 - 0.1)).astype(np.float32) for images in batches]


def compare_logits(first: Sequence[Logits], second: Sequence[Logits]) -> Parity:
    """Compare two runtimes' logits, given as one (images, classes) array per batch. The spread is that of `first`."""
    left = np.concatenate(first).astype(np.float64)
    right = np.concatenate(second).astype(np.float64)
    return Parity(float(np.abs(left - right).max()), float(left.std(axis=0).min()))


def save_probes(path: Path, images: Sequence[ImageArray], logits: Sequence[Logits]) -> None:
    """Write an npz file with `images_0`, `logits_0`, `images_1`, ...; the same arrays give the same bytes."""
    arrays: dict[str, Any] = {}
    for batch, (pixels, batch_logits) in enumerate(zip(images, logits, strict=True)):
        arrays |= {f"images_{batch}": pixels, f"logits_{batch}": batch_logits}
    np.savez_compressed(path, **arrays)


def load_probes(path: Path | BinaryIO) -> Probes:
    """Read the images and logits that `save_probes` wrote.

    Raises:
        ReleaseError: there are no images, or a batch has neither one row of logits per image nor a single row (which
            models that pool a set of images give).
    """
    with np.load(path, allow_pickle=False) as file:
        content: Mapping[str, Any] = dict(file)
    images = [content[f"images_{batch}"] for batch in range(len(content) // 2)]
    logits = [content[f"logits_{batch}"] for batch in range(len(content) // 2)]
    if not images or any(len(rows) not in (len(pixels), 1) for pixels, rows in zip(images, logits, strict=True)):
        raise ReleaseError(f"{path} does not hold images with logits", remedy="fetch the release again")
    return images, logits


def _draw(probe_index: int, height: int, width: int) -> NDArray[np.uint8]:
    """Generate a smooth image from a 6 x 6 grid of random colours. Such probes differ enough for any network."""
    colours = np.random.default_rng([SEED, probe_index]).integers(0, 256, (6, 6, 3), np.uint8)
    return np.asarray(Image.fromarray(colours).resize((width, height), Image.Resampling.BICUBIC))


def _draw_photograph(probe_index: int) -> NDArray[np.uint8]:
    """Generate colour blocks with fine noise, which correct antialiasing averages away."""
    rng = np.random.default_rng([SEED, probe_index])
    (height, width) = PHOTOGRAPH_SHAPE
    colours = Image.fromarray(rng.integers(64, 192, (6, 6, 3), np.uint8))
    grain = rng.integers(-64, 64, (*GRAIN_PERIOD, 3), np.int8)
    rows = np.arange(height) % GRAIN_PERIOD[0]
    columns = np.arange(width) % GRAIN_PERIOD[1]
    tiled_grain = grain.take(columns, axis=1).take(rows, axis=0)  # far quicker than indexing both axes at once
    image = np.asarray(colours.resize((width, height), Image.Resampling.NEAREST)) + tiled_grain
    return np.asarray(image, dtype=np.uint8)
