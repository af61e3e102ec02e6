"""Load a case as `datavector predict` does, for clients that run the model themselves."""

from collections.abc import Iterable
from pathlib import Path

from datavector.artifacts.base_model import Input
from datavector.data import Case, ImageDataset, Note, with_own_values
from datavector.labels import Classes


def read_case(paths: Iterable[Path], input: Input, most: int, series: str = "") -> Case:
    """Load the images of one case from files and folders, which must all belong to one study.

    `left_out` also has the messages of a result's `input_warnings`.

    Args:
        input: the model's preprocessing: image size and kind of pixel values.
        most: the maximum number of images; longer series are subsampled evenly.
        series: the SeriesDescription to select; by default the series with the most images.
    Raises:
        DataError: there is no image, or there are several studies.
        UnreadableData: no image can be read.
    """
    dataset = ImageDataset.from_case_files(paths, Classes(max_images=most), series)
    case = with_own_values(dataset.load_case(input), input)
    warnings = [Note(warning["message"]) for warning in dataset.input_warnings(case)]
    return case._replace(left_out=[*case.left_out, *warnings])
