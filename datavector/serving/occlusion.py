"""Occlusion sensitivity: which regions of an image a score depends on (arXiv 1311.2901)."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

GRID_SIZE = 7  # cells per side
MIN_SCORE_DROP = 0.05  # if no occlusion lowers the probability by this much, no cell is highlighted


def occlude_cells(image: NDArray[Any]) -> NDArray[Any]:
    """Return one copy of an image per grid cell, in row-major order, with that cell and its neighbours occluded.

    The fill is the image's mean colour. A single cell would be too small to hide a lesion.

    Args:
        image: one model input, shape (height, width, ...).
    """
    height, width = image.shape[:2]
    rows, columns = (np.linspace(0, side, GRID_SIZE + 1).round().astype(int) for side in (height, width))
    copies = np.repeat(image[None], GRID_SIZE**2, axis=0)
    mean = image.mean(axis=(0, 1)).astype(image.dtype)
    for cell, copy in enumerate(copies):
        row, column = divmod(cell, GRID_SIZE)
        top = max(row - 1, 0)
        bottom = min(row + 2, GRID_SIZE)
        left = max(column - 1, 0)
        right = min(column + 2, GRID_SIZE)
        copy[rows[top] : rows[bottom], columns[left] : columns[right]] = mean
    return copies


def weigh_cells(score: float, occluded_scores: ArrayLike) -> NDArray[np.float64]:
    """Return each cell's score drop relative to the largest, shape (GRID_SIZE, GRID_SIZE).

    All weights are 0 if no cell lowers the score by MIN_SCORE_DROP.

    Args:
        occluded_scores: the scores of the copies from `occlude_cells`.
    """
    drop = np.maximum(score - np.asarray(occluded_scores, dtype=np.float64), 0).reshape(GRID_SIZE, GRID_SIZE)
    return np.asarray(drop / drop.max() if drop.max() >= MIN_SCORE_DROP else np.zeros_like(drop))
