"""Read NIfTI volumes slice by slice, in radiological orientation: the patient's right is on the image's left.

nibabel (extra `medical-formats`) is imported lazily.

Tests: tests/datavector/data/index/test_case_grouping.py.
"""

import logging
import math
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.data.input_errors import check_frame_number, file_error, raise_file_problems
from datavector.data.io.resize import BILINEAR, size_for_square_pixels
from datavector.errors import DataErrorCode
from datavector.utils.extras import install_remedy

MAX_COMPRESSED_VOLUME_BYTES = 900_000_000  # after decompression, because such a volume is loaded completely
DECODING_BYTES_PER_PIXEL = 10  # converts bytes to the pixel counts in which memory is reserved
SPACING_TOLERANCE = 0.001  # relative; allows for rounding

SliceReader = Callable[[int], Image.Image | NDArray[np.float32]]
"""Returns a slice by its number, starting at 1: an 8-bit image if it is stored as one, else float32 values."""


def count_slices(path: Path) -> int:
    """Count the slices of a volume."""
    volume = _open(path)
    orientation, axis = _orientation_and_slice_axis(volume)
    return int(_in_ras_order(_shape(volume), orientation)[axis])


def has_orientation(path: Path) -> bool:
    """Return whether the header defines the orientation. If not, the first axis is assumed to point left."""
    header = _open(path).header
    return any(int(header[code]) for code in ("qform_code", "sform_code"))


def open_volume(path: Path, reserve: Callable[[int], None]) -> SliceReader:
    """Open a volume and return a function that reads its slices.

    Args:
        reserve: called with the memory that decoding needs, expressed as a number of pixels.
    """
    volume = _open(path)
    shape = _shape(volume)
    size_bytes = math.prod(volume.shape) * volume.get_data_dtype().itemsize
    if (volume_count := math.prod(volume.shape[3:])) > 1:
        raise file_error(
            path,
            DataErrorCode.MULTIPLE_VOLUMES,
            f"holds {volume_count} volumes, and the labelled one is not specified",
            remedy="save that volume as a separate file",
        )
    is_compressed = path.name.lower().endswith(".gz")
    if is_compressed and size_bytes > MAX_COMPRESSED_VOLUME_BYTES:
        raise file_error(
            path,
            DataErrorCode.VOLUME_TOO_LARGE,
            f"is a compressed volume of more than {MAX_COMPRESSED_VOLUME_BYTES // 1_000_000} MB",
            remedy="decompress it to .nii",
        )
    volume_pixels = size_bytes // DECODING_BYTES_PER_PIXEL if is_compressed else 0
    largest_slice_pixels = math.prod(sorted(shape)[1:])
    reserve(volume_pixels + largest_slice_pixels)
    orientation, axis = _orientation_and_slice_axis(volume)
    slices = np.moveaxis(
        _nibabel().apply_orientation(volume.dataobj.get_unscaled().reshape(shape), orientation), axis, 0
    )
    spacing = _in_ras_order(_spacing(volume), orientation)
    pixel_width, pixel_height = (side for index, side in enumerate(spacing) if index != axis)
    slope = volume.dataobj.slope
    intercept = volume.dataobj.inter

    def read(number: int) -> Image.Image | NDArray[np.float32]:
        raise_file_problems(path, check_frame_number(len(slices), number))
        # RAS axes point right, forward and up. Flip and transpose them into the rows and columns that a viewer shows.
        pixels = slices[max(number, 1) - 1][::-1, ::-1].T
        if pixels.dtype != np.uint8 or (slope, intercept) != (1, 0):
            pixels = (pixels * np.float64(slope) + intercept).astype(np.float32)
        image = Image.fromarray(np.ascontiguousarray(pixels))
        if square_pixel_size := size_for_square_pixels(image.size, pixel_height, pixel_width):
            image = image.resize(square_pixel_size, BILINEAR)
        return image if image.mode == "L" else np.array(image)

    return read


def slice_size(path: Path) -> tuple[int, int]:
    """Width and height of the slices."""
    volume = _open(path)
    orientation, axis = _orientation_and_slice_axis(volume)
    width, height = (count for index, count in enumerate(_in_ras_order(_shape(volume), orientation)) if index != axis)
    return width, height


def locate_voxels(path: Path) -> tuple[object, object, tuple[int, int]]:
    """Return the shape, all else that decoding takes from the header, and the voxels' offset and length in bytes."""
    volume = _open(path)
    voxels = volume.dataobj
    shape = [*map(int, volume.shape)]
    orientation, _ = _orientation_and_slice_axis(volume)
    rendering = voxels.dtype.str, float(voxels.slope), float(voxels.inter), orientation.tolist(), _spacing(volume)
    return shape, rendering, (int(voxels.offset), math.prod(shape) * voxels.dtype.itemsize)


def _orientation_and_slice_axis(volume: Any) -> tuple[Any, int]:
    """Return the transform to RAS+ axes (right, anterior, superior), and the axis along which slices are stacked.

    If two axes have the same size and spacing, and the third has a different spacing, the third is the slice axis.
    Otherwise it is the axis with the fewest voxels, and the last one in a tie.
    """
    orientation = _nibabel().io_orientation(volume.affine)
    counts = _in_ras_order(_shape(volume), orientation)
    spacing = _in_ras_order(_spacing(volume), orientation)
    for axis, (first, second) in enumerate(((1, 2), (0, 2), (0, 1))):
        is_square = counts[first] == counts[second] and math.isclose(
            spacing[first], spacing[second], rel_tol=SPACING_TOLERANCE
        )
        if is_square and not math.isclose(spacing[axis], spacing[first], rel_tol=SPACING_TOLERANCE):
            return orientation, axis
    # argmin takes the first of equal values, so search the reversed list to get the last.
    return orientation, 2 - int(np.argmin(counts[::-1]))


def _in_ras_order(stored: Sequence[Any], orientation: Any) -> list[Any]:
    """Reorder per-axis values from the stored axis order to RAS order."""
    return [stored[index] for index in np.argsort(orientation[:, 0])]


def _spacing(volume: Any) -> tuple[float, float, float]:
    """The distance between voxels along the first three axes."""
    first, second, third = (*map(float, volume.header.get_zooms()), 1.0, 1.0)[:3]
    return first, second, third


def _shape(volume: Any) -> tuple[int, int, int]:
    """Return the size of the first three axes, padded with 1 for a single slice."""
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
            remedy=install_remedy("medical-formats"),
        ) from error


@cache
def _nibabel() -> Any:
    """Import nibabel and silence it, because it reports header oddities on standard error."""
    import nibabel

    logging.getLogger("nibabel").setLevel(logging.CRITICAL + 1)
    logging.getLogger("nibabel.global").setLevel(logging.CRITICAL + 1)
    return nibabel
