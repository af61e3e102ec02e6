"""Turns a DICOM slice into the radiological orientation, in which `datavector.data.io.nifti` reads volumes too.

| plane | at the top | on the left |
|---|---|---|
| axial | anterior | the patient's right |
| coronal | superior | the patient's right |
| sagittal | superior | anterior |

An oblique slice takes the nearest plane. Pixels are only transposed and flipped, never interpolated.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

# DICOM's patient axes point left, posterior and superior. An image's columns and rows run along the first two axes,
# and against the third.
DISPLAY_SIGNS = np.array([1, 1, -1])
MIN_NORMAL_LENGTH = 0.5  # it is 1 if the row and column directions are perpendicular unit vectors


class Turn(NamedTuple):
    """Flips of the stored pixels, followed by a transposition. The default changes nothing."""

    flips_left_right: bool = False
    flips_top_bottom: bool = False
    transposes: bool = False

    @classmethod
    def from_cosines(cls, cosines: Sequence[float]) -> Turn:
        """Return the turn for an ImageOrientationPatient (C.7.6.2.1.1); none if that is missing or invalid."""
        if len(cosines) != 6 or not np.isfinite(cosines).all():
            return cls()
        row, column = np.reshape(cosines, (2, 3))
        directions = np.array([row, column, np.cross(row, column)])
        if np.linalg.norm(directions[2]) < MIN_NORMAL_LENGTH:
            return cls()
        across, down, _ = _nearest_axes(directions)
        is_reversed = directions * DISPLAY_SIGNS < 0
        return cls(bool(is_reversed[0, across]), bool(is_reversed[1, down]), across > down)

    def apply(self, pixels: NDArray[Any]) -> NDArray[Any]:
        """Turn pixels of shape (height, width[, 3])."""
        flipped = pixels[:: -1 if self.flips_top_bottom else 1, :: -1 if self.flips_left_right else 1]
        return np.ascontiguousarray(flipped.swapaxes(0, 1) if self.transposes else flipped)


def _nearest_axes(directions: NDArray[np.float64]) -> list[int]:
    """Give each of three directions its own patient axis. As in nibabel, the clearest direction chooses first."""
    closeness = np.abs(directions)
    axes = [0, 0, 0]
    for index in np.argsort(-closeness.max(axis=1), kind="stable"):
        axes[index] = int(closeness[index].argmax())
        closeness[:, axes[index]] = -1
    return axes
