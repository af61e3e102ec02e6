"""Load an image to show it to a person."""

from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data.decode import read_images
from datavector.data.io.resize import to_grey_levels
from datavector.data.preprocess import read_image_pixels
from datavector.errors import UnreadableData

MAX_SIDE = 2048  # pixels; a larger image is reduced


class DisplayImage(NamedTuple):
    """An image at its own size, in RGB, and as the network's input: uint8, shape (3, size, size)."""

    original: Image.Image
    square: NDArray[np.uint8]

    @classmethod
    def read(cls, path: Path, frame: int, input: Input) -> DisplayImage:
        """Decode an image, or raise UnreadableData. Raw intensities are shown through the model's window."""
        square = read_image_pixels(path, frame, input)
        (image,) = read_images([(path, frame)], input)
        if isinstance(image, UnreadableData):
            raise image
        if not isinstance(image, Image.Image):
            image = to_grey_levels(image, input)
        image.thumbnail((MAX_SIDE, MAX_SIDE))
        original = image.convert("RGB")
        original.info.clear()  # the file's metadata may name the patient
        return cls(original, square)
