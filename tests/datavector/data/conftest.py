"""Fixtures that write small image files and DICOM series."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from tests.files.dicom import write_dicom

WriteImage = Callable[..., Path]
WriteSeries = Callable[..., list[Path]]


@pytest.fixture
def write_image(tmp_path: Path) -> WriteImage:
    """Return a function that writes an image of one colour, or of the given pixels, under `tmp_path`."""

    def write(name: str, pixels: object = (200, 30, 10), size: tuple[int, int] = (12, 10), **options: object) -> Path:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        image = Image.fromarray(pixels) if isinstance(pixels, np.ndarray) else Image.new("RGB", size, pixels)
        image.save(path, **options)
        return path

    return write


@pytest.fixture
def write_series(tmp_path: Path) -> WriteSeries:
    """Return a function that writes a DICOM series whose file name order differs from its slice order."""

    def write(
        folder: str, slices: int, study: str, series: str = "T1", side: int = 8, **elements: object
    ) -> list[Path]:
        return [
            write_dicom(
                tmp_path / folder / f"{series}-{(index * 7) % slices}",
                np.full((side, side), index % 256, np.uint8),
                **{
                    "PatientID": f"P{study}", "StudyInstanceUID": f"1.2.{study}", "Modality": "MR",
                    "SeriesInstanceUID": f"1.2.{study}.{len(series)}{ord(series[-1])}", "SeriesDescription": series,
                    "ImagePositionPatient": [0, 0, 3 * index],
                    "ImageOrientationPatient": [1, 0, 0, 0, 1, 0], **elements,
                },
            )
            for index in range(slices)
        ]  # fmt: skip

    return write
