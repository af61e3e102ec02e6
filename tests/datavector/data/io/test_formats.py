"""Detection and decoding of the image formats that Pillow reads."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data.decode import decode
from datavector.data.io.formats import FORMATS, Format, is_image, sniff_extension


@pytest.mark.parametrize(
    "image_format", [entry for entry in FORMATS if entry.pillow], ids=lambda image_format: image_format.pillow
)
def test_pillow_format_is_detected_by_name_and_content_and_decoded(image_format: Format, tmp_path: Path) -> None:
    pixels = np.full((40, 30, 3), (200, 120, 40), dtype=np.uint8)
    for extension in image_format.extensions:
        file = tmp_path / f"picture{extension}"
        Image.fromarray(pixels).save(file, image_format.pillow)
        assert is_image(file.name.upper())
        assert sniff_extension(file.read_bytes()) == image_format.extensions[0]
        decoded = decode(file, Input(32, (0, 0, 0), (1, 1, 1)))
        np.testing.assert_allclose(decoded.mean(axis=(0, 1)), (200, 120, 40), atol=12)
