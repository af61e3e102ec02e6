"""Images that a program drew, and the comparison of two runtimes' answers for them.

A release carries its probes with the logits that the model gave where the release was made, so that anyone can check
that it gives the same on their machine. No hospital's image is among them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.errors import ReleaseError

ImageArray = NDArray[Any]
"""uint8, shape (batch, height, width, 3); for measured values float32, shape (batch, height, width)."""
Logits = NDArray[np.float32]

SHAPES = ((128, 128), (61, 147), (224, 168))  # height, width
OF_EACH_SHAPE = 3  # images of each shape
PHOTOGRAPH = (1200, 1700)  # one image has this shape: runtimes that reduce images in another way differ in its details
GRAIN = (4, 64)  # rows and columns after which its details repeat, so that they hardly take room
SEED = 20240819

TOLERANCE = 1e-3  # largest difference between two runtimes' logits, where logits are of ordinary size
SPREAD_FLOOR = 1e-4  # smallest standard deviation over the probes that a comparison can see


@dataclass(frozen=True)
class Parity:
    """The difference between two runtimes' logits for the probes.

    Attributes:
        max_abs_difference: over all probes and classes.
        logit_spread: standard deviation over the probes, of the class where it is smallest.
    """

    max_abs_difference: float
    logit_spread: float

    @property
    def spread_ok(self) -> bool:
        """True if the logits depend on the image. If they do not, any two constant models agree."""
        return bool(self.logit_spread > SPREAD_FLOOR)  # False for NaN

    @property
    def allowed(self) -> float:
        """The largest difference that may be rounding.

        float32 rounding grows with the logits. The difference must also stay small beside those between images.
        """
        return min(TOLERANCE * max(1.0, self.logit_spread), 0.1 * self.logit_spread)

    @property
    def difference_ok(self) -> bool:
        return bool(self.max_abs_difference <= self.allowed)


def draw_probes(input: Input) -> list[ImageArray]:
    """The probes: batches of smooth random colours, each of one shape, and an image with the grain of a photograph.

    For measured values their greys are spread over the window, and a little beyond.

    Returns:
        One array of OF_EACH_SHAPE images for each of SHAPES, and one of the image with the shape PHOTOGRAPH.
    """
    pictures = [
        np.stack([_draw(OF_EACH_SHAPE * batch + index, height, width) for index in range(OF_EACH_SHAPE)])
        for batch, (height, width) in enumerate(SHAPES)
    ]
    pictures.append(_draw_photograph(OF_EACH_SHAPE * len(SHAPES))[None])
    if input.values != "measured":
        return pictures
    low, high = input.window or (0, 1000)
    return [(low + (high - low) * (each.mean(axis=3) / 200 - 0.1)).astype(np.float32) for each in pictures]


def compare(first: Sequence[Logits], second: Sequence[Logits]) -> Parity:
    """Compares logits, arrays of shape (images, classes) for each batch; the spread is that of `first`."""
    left, right = np.concatenate(first).astype(np.float64), np.concatenate(second).astype(np.float64)
    return Parity(float(np.abs(left - right).max()), float(left.std(axis=0).min()))


def save_probes(path: Path, images: Sequence[ImageArray], logits: Sequence[Logits]) -> None:
    """Writes `images_0`, `logits_0`, `images_1`, ...; the same arrays give the same bytes."""
    named: dict[str, Any] = {}
    for batch, (pixels, answers) in enumerate(zip(images, logits, strict=True)):
        named |= {f"images_{batch}": pixels, f"logits_{batch}": answers}
    np.savez_compressed(path, **named)


def load_probes(path: Path) -> tuple[list[ImageArray], list[Logits]]:
    """Reads what `save_probes` wrote.

    Raises:
        ReleaseError: it holds no images, or not one row of logits for each, or for each batch.
    """
    with np.load(path, allow_pickle=False) as file:
        content: Mapping[str, Any] = dict(file)
    images = [content[f"images_{batch}"] for batch in range(len(content) // 2)]
    logits = [content[f"logits_{batch}"] for batch in range(len(content) // 2)]
    if not images or any(len(rows) not in (len(pixels), 1) for pixels, rows in zip(images, logits, strict=True)):
        raise ReleaseError(f"{path} does not hold images with logits", remedy="fetch the release again")
    return images, logits


def _draw(number: int, height: int, width: int) -> NDArray[np.uint8]:
    """A few random colours, blurred into each other: probes differ enough for any network to see it."""
    few = np.random.default_rng([SEED, number]).integers(0, 256, (6, 6, 3), np.uint8)
    return np.asarray(Image.fromarray(few).resize((width, height), Image.Resampling.BICUBIC))


def _draw_photograph(number: int) -> NDArray[np.uint8]:
    """A few random colours with grain, which is gone once an image is reduced as it should be."""
    random, (height, width) = np.random.default_rng([SEED, number]), PHOTOGRAPH
    few = Image.fromarray(random.integers(64, 192, (6, 6, 3), np.uint8))
    grain = random.integers(-64, 64, (*GRAIN, 3), np.int8)
    rows, columns = np.arange(height)[:, None] % GRAIN[0], np.arange(width) % GRAIN[1]
    found = np.asarray(few.resize((width, height), Image.Resampling.NEAREST)) + grain[rows, columns]
    return np.asarray(found, dtype=np.uint8)
