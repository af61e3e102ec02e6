"""Resizing and windowing of network inputs, compared with a float64 reference in torch."""

import numpy as np
import pytest
import torch
from PIL import Image
from torch.nn import functional

from datavector.artifacts.base_model import Input, ResizeMode
from datavector.data.io.resize import apply_window, to_network_input

HALF = (0.5,) * 3
SHAPES = [(7, 90), (64, 64), (16, 16), (17, 16), (16, 17), (201, 33), (5, 1)]


def reference_resize(pixels: np.ndarray, fit: ResizeMode) -> np.ndarray:
    """Pad or crop pixels (height, width, channels) to a square at full resolution, then resize to 16 x 16."""
    height, width = pixels.shape[:2]
    if fit == "pad":
        side = max(height, width)
        padded = np.zeros((side, side, pixels.shape[2]))
        top = (side - height) // 2
        left = (side - width) // 2
        padded[top : top + height, left : left + width] = pixels
        pixels = padded
    elif fit == "crop":
        side = min(height, width)
        top = (height - side) // 2
        left = (width - side) // 2
        pixels = pixels[top : top + side, left : left + side]
    image = torch.tensor(pixels).permute(2, 0, 1)[None].double()
    return functional.interpolate(image, (16, 16), mode="bilinear", antialias=True)[0].numpy()


@pytest.mark.parametrize("fit", ["pad", "crop", "stretch"])
@pytest.mark.parametrize(("height", "width"), SHAPES)
def test_resize_matches_torch_reference_for_pad_crop_and_stretch(height: int, width: int, fit: ResizeMode) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (height, width, 3), dtype=np.uint8)
    resized = to_network_input(Image.fromarray(pixels), Input(16, HALF, HALF, fit=fit))
    assert (resized.dtype, resized.shape) == (np.uint8, (3, 16, 16))
    assert np.abs(resized - reference_resize(pixels, fit)).max() <= 1 + 1e-3  # Pillow rounds after each axis


@pytest.mark.parametrize("fit", ["pad", "crop", "stretch"])
@pytest.mark.parametrize(("height", "width"), SHAPES)
def test_measured_values_are_windowed_before_resize(height: int, width: int, fit: ResizeMode) -> None:
    values = np.random.default_rng(0).normal(0, 300, (height, width)).astype(np.float32)
    greys = (values.clip(-160, 240) + 160) * (255 / 400)
    resized = to_network_input(values, Input(16, HALF, HALF, values="measured", window=(-160, 240), fit=fit))
    assert (resized == resized[0]).all()
    assert np.abs(resized[:1] - reference_resize(greys[:, :, None], fit)).max() <= 0.5 + 1e-3


def test_percentiles_are_computed_before_padding_or_cropping() -> None:
    values = np.tile(np.linspace(0, 1000, 64, dtype=np.float32), (16, 1))  # 16 high, 64 wide
    for fit in ("pad", "crop", "stretch"):
        resized = to_network_input(
            values.copy(), Input(16, HALF, HALF, values="measured", percentiles=(25, 75), fit=fit)
        )
        row = resized[0, 8].astype(int)
        assert row[0] == 0 if fit != "crop" else 10 < row[0] < 100
        assert np.abs(row[7:9] - 127.5).max() < 20


def test_outlier_pixel_does_not_reduce_contrast_in_fixed_window() -> None:
    """A metal clip of 20,000 Hounsfield units in a head."""
    head = np.tile(np.arange(-20, 100, 2, dtype=np.float32), (60, 1))
    window = Input(60, HALF, HALF, values="measured", window=(-20, 100))
    plain = head.copy()
    with_clip = head.copy()
    with_clip[0, 0] = 20_000
    assert (
        len(np.unique(to_network_input(with_clip, window)[0, 1:]))
        == len(np.unique(to_network_input(plain, window)[0, 1:]))
        == 60
    )


def test_constant_image_is_windowed_to_black() -> None:
    constant = np.full((4, 5), 900, dtype=np.float32)
    assert not to_network_input(constant, Input(16, HALF, HALF, values="measured", percentiles=(1, 99))).any()
    assert apply_window(np.array([1, 2, 3], dtype=np.float32), 2, 2).tolist() == [0, 0, 0]
