"""Resize images of any size to the network's square input.

Measured values are windowed to grey levels; the image is padded, cropped or stretched to a square, and resized with an
antialiased bilinear filter. `datavector.data.preprocess` calls this for each decoded image.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import CONSTANT_IMAGE_TOLERANCE, Input
from datavector.artifacts.safetensors_io import FloatArray

SQUARE_PIXEL_TOLERANCE = 0.01  # relative difference between a pixel's width and height
BILINEAR = Image.Resampling.BILINEAR  # Pillow antialiases it


def to_network_input(image: Image.Image | FloatArray, input: Input) -> NDArray[np.uint8]:
    """Convert an image to the network's square input.

    Args:
        image: an image of mode RGB or L; or measured values, shape (height, width), which are overwritten.
    Returns:
        uint8, shape (3, size, size).
    """
    if not isinstance(image, Image.Image):
        image = to_grey_levels(image, input)
    pixels: NDArray[Any] = np.asarray(_fit_to_square(image, input))
    if pixels.dtype != np.uint8:
        pixels = np.rint(pixels).astype(np.uint8)
    channels = pixels.transpose(2, 0, 1) if pixels.ndim == 3 else np.broadcast_to(pixels, (3, *pixels.shape))
    return np.ascontiguousarray(channels)


def to_grey_levels(values: FloatArray, input: Input) -> Image.Image:
    """Apply the model's window to raw intensities, which are overwritten."""
    low, high = input.window or _percentile_window(values, input)
    return Image.fromarray(apply_window(values, low, high))


def to_graph_input(squares: NDArray[np.uint8], input: Input) -> NDArray[Any]:
    """Convert network inputs back to inputs of a released ONNX graph, whose preprocessing then reproduces them.

    This lets images of different sizes share one small batch. A graph with a percentile window applies that window a
    second time, which raises the contrast slightly. A model that crops is spared that: it gets a black and a white
    margin, which fix the window at 0 and 255, and which it then cuts off.

    Args:
        squares: results of `to_network_input`: uint8, shape (images, 3, size, size).
    Returns:
        uint8, shape (images, size, size, 3); for measured values float32, shape (images, size, width).
    """
    if input.values != "measured":
        return squares.transpose(0, 2, 3, 1)
    values = squares[:, 0].astype(np.float32)
    if input.window:
        low, high = input.window
        values = np.float32(low) + values * np.float32((high - low) / 255)
    elif input.fit == "crop":
        values = np.concatenate([np.zeros_like(values), values, np.full_like(values, 255)], axis=2)
    return values


def apply_window(values: FloatArray, low: float, high: float) -> FloatArray:
    """Map values from `low`..`high` to 0..255, in place, clipping those outside the window."""
    np.clip(values, low, high, out=values)
    values -= np.float32(low)
    values *= np.float32(255 / (high - low) if high > low else 0)
    return values


def size_for_square_pixels(size: tuple[int, int], pixel_height: float, pixel_width: float) -> tuple[int, int] | None:
    """Return the reduced width and height that make an image's pixels square; None if they already are.

    Args:
        size: the image's width and height, in pixels.
    """
    if min(pixel_height, pixel_width) <= 0 or abs(pixel_height / pixel_width - 1) < SQUARE_PIXEL_TOLERANCE:
        return None
    width, height = (
        pixels * side / max(pixel_height, pixel_width)
        for pixels, side in zip(size, (pixel_width, pixel_height), strict=True)
    )
    return max(1, round(width)), max(1, round(height))


def fill_non_finite(values: FloatArray) -> FloatArray:
    """Replace NaN and infinity with the lowest finite value, in place."""
    is_finite = np.isfinite(values)
    if not is_finite.all():
        values[~is_finite] = values[is_finite].min() if is_finite.any() else 0
    return values


def _percentile_window(values: FloatArray, input: Input) -> tuple[float, float]:
    """Compute an image's window from percentiles of its values, after resizing it to the network's input size."""
    small = Image.fromarray(values).resize((input.size, input.size), BILINEAR)
    low, high = np.percentile(np.asarray(small), input.percentiles or (0, 100))
    # A range that is only rounding noise collapses to nothing, so that a constant image stays constant.
    return float(low), float(high if high - low > CONSTANT_IMAGE_TOLERANCE * (abs(low) + abs(high)) else low)


def _fit_to_square(image: Image.Image, input: Input) -> Image.Image:
    width, height = image.size
    if input.fit == "pad" and width != height:
        return _pad(image, input.size)
    if input.fit == "crop":
        side = min(width, height)
        left, top = (width - side) // 2, (height - side) // 2
        image = image.crop((left, top, left + side, top + side))
    return image.resize((input.size, input.size), BILINEAR)


def _pad(image: Image.Image, size: int) -> Image.Image:
    """Pad the image to a square with black margins, and resize it.

    The long side is resized first. The result is the same, without a full-size square in memory.
    """
    width, height = image.size
    side = max(image.size)
    if width > height:
        padded = Image.new(image.mode, (size, side))
        padded.paste(image.resize((size, height), BILINEAR), (0, (side - height) // 2))
    else:
        padded = Image.new(image.mode, (side, size))
        padded.paste(image.resize((width, size), BILINEAR), ((side - width) // 2, 0))
    return padded.resize((size, size), BILINEAR)
