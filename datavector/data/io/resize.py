"""Turns pixels of any size into the square that a network sees.

Measured values become greys, the image becomes a square, and an antialiased bilinear filter reduces it. The graph of a
release does the same; the results differ only by rounding.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import FLAT, Input
from datavector.artifacts.safetensors_io import FloatArray

SQUARE = 0.01  # pixels whose sides differ by a smaller share count as square
ENOUGH = 4  # sides of the network's square that keep all that it sees of a picture
BILINEAR = Image.Resampling.BILINEAR  # Pillow antialiases it


def see(image: Image.Image | FloatArray, input: Input) -> NDArray[np.uint8]:
    """Turns an image into the square that the network sees.

    Args:
        image: an image of mode RGB or L; or measured values, shape (height, width), which are overwritten.
    Returns:
        uint8, shape (3, size, size).
    """
    if not isinstance(image, Image.Image):
        low, high = input.window or _percentiles(image, input)
        image = Image.fromarray(to_greys(image, low, high))
    pixels: NDArray[Any] = np.asarray(_fit(image, input))
    if pixels.dtype != np.uint8:
        pixels = np.rint(pixels).astype(np.uint8)
    channels = pixels.transpose(2, 0, 1) if pixels.ndim == 3 else np.broadcast_to(pixels, (3, *pixels.shape))
    return np.ascontiguousarray(channels)


def unsee(seen: NDArray[np.uint8], input: Input) -> NDArray[Any]:
    """Squares that the network sees, as images that a released graph takes. It makes the same squares of them.

    So pictures of different sizes fit into one batch, and little memory is enough for many. A graph that takes
    percentiles of each image would take them of the squares' greys again: it needs the values (`reduced`).

    Args:
        seen: uint8, shape (images, 3, size, size).
    Returns:
        uint8, shape (images, size, size, 3); for measured values float32, shape (images, size, size).
    """
    if input.values != "measured":
        return seen.transpose(0, 2, 3, 1)
    values = seen[:, 0].astype(np.float32)
    if input.window:
        low, high = input.window
        values = np.float32(low) + values * np.float32((high - low) / 255)
    return values


def reduced(values: FloatArray, input: Input, shape: tuple[int, int] | None = None) -> FloatArray:
    """Measured values in a size from which a released graph makes nearly the same square.

    Args:
        shape: height and width that they must have; by default their own, with sides of at most ENOUGH squares.
    """
    scale = min(1.0, ENOUGH * input.size / max(values.shape))
    height, width = shape or (max(1, round(side * scale)) for side in values.shape)
    if values.shape == (height, width):
        return values
    return np.array(Image.fromarray(values).resize((width, height), BILINEAR))


def to_greys(values: FloatArray, low: float, high: float) -> FloatArray:
    """Scales values from `low`..`high` to 0..255, in place. Values outside become 0 or 255."""
    np.clip(values, low, high, out=values)
    values -= np.float32(low)
    values *= np.float32(255 / (high - low) if high > low else 0)
    return values


def square_size(size: tuple[int, int], high: float, wide: float) -> tuple[int, int] | None:
    """The width and height that make an image's pixels square, fewer than it has; None if they are.

    Args:
        size: width and height.
        high, wide: sides of a pixel.
    """
    if min(high, wide) <= 0 or abs(high / wide - 1) < SQUARE:
        return None
    width, height = (pixels * side / max(high, wide) for pixels, side in zip(size, (wide, high), strict=True))
    return max(1, round(width)), max(1, round(height))


def without_gaps(values: FloatArray) -> FloatArray:
    """Replaces NaN and infinity by the lowest value, in place."""
    there = np.isfinite(values)
    if not there.all():
        values[~there] = values[there].min() if there.any() else 0
    return values


def _percentiles(values: FloatArray, input: Input) -> tuple[float, float]:
    """The window of one image: percentiles of its values, taken after it was stretched to the network's square."""
    small = Image.fromarray(values).resize((input.size, input.size), BILINEAR)
    low, high = np.percentile(np.asarray(small), input.percentiles or (0, 100))
    return float(low), float(high if high - low > FLAT * (abs(low) + abs(high)) else low)


def _fit(image: Image.Image, input: Input) -> Image.Image:
    width, height = image.size
    if input.fit == "pad" and width != height:
        return _pad(image, input.size)
    if input.fit == "crop":
        side = min(width, height)
        left, top = (width - side) // 2, (height - side) // 2
        image = image.crop((left, top, left + side, top + side))
    return image.resize((input.size, input.size), BILINEAR)


def _pad(image: Image.Image, size: int) -> Image.Image:
    """Adds black margins that make the image square, and reduces it.

    The long side is reduced first. The result is the same, and no square of the full size is needed in memory.
    """
    (width, height), side = image.size, max(image.size)
    if width > height:
        narrow, square, place = image.resize((size, height), BILINEAR), (size, side), (0, (side - height) // 2)
    else:
        narrow, square, place = image.resize((width, size), BILINEAR), (side, size), ((side - width) // 2, 0)
    padded = Image.new(image.mode, square)
    padded.paste(narrow, place)
    return padded.resize((size, size), BILINEAR)
