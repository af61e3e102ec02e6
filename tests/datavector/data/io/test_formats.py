"""Each kind of file with pictures is known by its name and by its content, and is read."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data.decode import decode
from datavector.data.io.formats import FORMATS, Format, is_image, sniff_extension


@pytest.mark.parametrize("kind", [each for each in FORMATS if each.pillow], ids=lambda kind: kind.pillow)
def test_a_picture_of_each_kind_is_known_and_read(kind: Format, tmp_path: Path) -> None:
    pixels = np.full((40, 30, 3), (200, 120, 40), dtype=np.uint8)
    for end in kind.extensions:
        file = tmp_path / f"picture{end}"
        Image.fromarray(pixels).save(file, kind.pillow)
        assert is_image(file.name.upper())
        assert sniff_extension(file.read_bytes()) == kind.extensions[0]
        seen = decode(file, Input(32, (0, 0, 0), (1, 1, 1)))
        np.testing.assert_allclose(seen.mean(axis=(0, 1)), (200, 120, 40), atol=12)
