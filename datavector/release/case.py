"""Load a case as `datavector predict` does, for clients that run the model themselves."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from datavector.artifacts.base_model import Input
from datavector.data import Case, ImageDataset
from datavector.labels import Classes


def read_case(paths: Iterable[Path], input: Input, most: int, series: str = "") -> Case:
    """Load the images of one case from files and folders, which must all belong to one study.

    Args:
        input: the model's preprocessing: image size and kind of pixel values.
        most: the maximum number of images; longer series are subsampled evenly.
        series: the SeriesDescription to select; by default the series with the most images.
    Raises:
        DataError: there is no image, or there are several studies.
        UnreadableData: no image can be read.
    """
    return ImageDataset.from_case_files(paths, Classes(max_images=most), series).load_case(input)
