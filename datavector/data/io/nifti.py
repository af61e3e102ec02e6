"""Reads NIfTI volumes by slices, turned as DICOM shows them: the patient's right is on the left.

nibabel, of the extra `cases`, is imported only when a volume is read.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.data.input_errors import file_error, refuse_file, wrong_frame
from datavector.data.io.resize import BILINEAR, square_size
from datavector.errors import DataErrorCode

PACKED = ".gz"
MOST_BYTES = 900_000_000  # of a packed volume, which lies in memory as a whole
BYTES_A_PIXEL = 10  # that decoding an image takes
SAME = 0.001  # relative difference of distances that are equal but for rounding

Slices = Callable[[int], Image.Image | NDArray[np.float32]]
"""Gives a slice by its number, from 1: greys of 8 bits where they are stored as such, else values."""


def count_slices(path: Path) -> int:
    """The number of slices."""
    volume = _open(path)
    turn, axis = _layout(volume)
    return int(_turned(_shape(volume), turn)[axis])


def tells_sides(path: Path) -> bool:
    """False if a volume does not say which side is left: it is then read as if its first axis led there."""
    header = _open(path).header
    return any(int(header[code]) for code in ("qform_code", "sform_code"))


def open_volume(path: Path, reserve: Callable[[int], None]) -> Slices:
    """The slices of a volume.

    Args:
        reserve: called with a number of pixels that take as much memory as decoding does.
    """
    volume = _open(path)
    shape, size = _shape(volume), math.prod(volume.shape) * volume.get_data_dtype().itemsize
    if (volumes := math.prod(volume.shape[3:])) > 1:
        raise file_error(
            path,
            DataErrorCode.MULTIPLE_VOLUMES,
            f"holds {volumes} volumes, and nothing says which one has the label",
            remedy="save that one as a file of its own",
        )
    packed = path.name.lower().endswith(PACKED)
    if packed and size > MOST_BYTES:
        raise file_error(
            path,
            DataErrorCode.VOLUME_TOO_LARGE,
            f"is a packed volume of more than {MOST_BYTES // 1_000_000} MB",
            remedy="unpack it to .nii",
        )
    reserve(size // BYTES_A_PIXEL * packed + math.prod(sorted(shape)[1:]))
    turn, axis = _layout(volume)
    slices = np.moveaxis(_nibabel().apply_orientation(volume.dataobj.get_unscaled().reshape(shape), turn), axis, 0)
    sides = _turned(_spacing(volume), turn)
    across, down = (side for at, side in enumerate(sides) if at != axis)
    slope, intercept = volume.dataobj.slope, volume.dataobj.inter

    def read(number: int) -> Image.Image | NDArray[np.float32]:
        refuse_file(path, wrong_frame(len(slices), number))
        pixels = slices[max(number, 1) - 1][::-1, ::-1].T
        if pixels.dtype != np.uint8 or (slope, intercept) != (1, 0):
            pixels = (pixels * np.float64(slope) + intercept).astype(np.float32)
        image = Image.fromarray(np.ascontiguousarray(pixels))
        if found := square_size(image.size, down, across):
            image = image.resize(found, BILINEAR)
        return image if image.mode == "L" else np.array(image)

    return read


def slice_size(path: Path) -> tuple[int, int]:
    """Width and height of the slices."""
    volume = _open(path)
    turn, axis = _layout(volume)
    width, height = (count for at, count in enumerate(_turned(_shape(volume), turn)) if at != axis)
    return width, height


def _layout(volume: Any) -> tuple[Any, int]:
    """How the stored axes are turned so that they lead to the right, the front and the top, and the axis of slices.

    If two axes have as many voxels at the same distance, and the third has another distance, slices follow each other
    along the third. Else they do so along the axis with the fewest voxels, or the last of equals.
    """
    turn = _nibabel().io_orientation(volume.affine)
    counts, sides = _turned(_shape(volume), turn), _turned(_spacing(volume), turn)
    for axis, (one, other) in enumerate(((1, 2), (0, 2), (0, 1))):
        square = counts[one] == counts[other] and math.isclose(sides[one], sides[other], rel_tol=SAME)
        if square and not math.isclose(sides[axis], sides[one], rel_tol=SAME):
            return turn, axis
    return turn, 2 - int(np.argmin(counts[::-1]))


def _turned(stored: Sequence[Any], turn: Any) -> list[Any]:
    """A property of each stored axis, in the order of the turned axes."""
    return [stored[at] for at in np.argsort(turn[:, 0])]


def _spacing(volume: Any) -> tuple[float, float, float]:
    """The distance between voxels along the first three axes."""
    first, second, third = (*map(float, volume.header.get_zooms()), 1.0, 1.0)[:3]
    return first, second, third


def _shape(volume: Any) -> tuple[int, int, int]:
    """The voxels along the first three axes; 1 for those that a single slice lacks."""
    first, second, third = (*volume.shape, 1, 1, 1)[:3]
    return first, second, third


def _open(path: Path) -> Any:
    try:
        return _nibabel().load(path)
    except ImportError as error:
        raise file_error(
            path,
            DataErrorCode.MISSING_PACKAGE,
            "is a volume (NIfTI), and the package that reads it is not installed",
            remedy="run: pip install 'datavector[cases]'",
        ) from error


@cache
def _nibabel() -> Any:
    """The package, silenced, because it writes to standard error what is odd about headers."""
    import nibabel

    logging.getLogger("nibabel").setLevel(logging.CRITICAL + 1)
    logging.getLogger("nibabel.global").setLevel(logging.CRITICAL + 1)
    return nibabel
