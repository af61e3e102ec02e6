"""Find near-duplicates by the edges of thumbnails, which brightness, contrast and compression hardly change.

A device puts all its images in one frame: a round field, a fan, burnt-in text. Two steps keep the frame from counting.
Strong edges are clipped, and a pair's correlation is a partial one, given other images that resemble the two.
`python -m bench.safeguards.near_copies` measures the errors.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

MIN_SIMILAR_CORRELATION = 0.7  # near-duplicates, such as neighbouring slices
MIN_DUPLICATE_CORRELATION = 0.85  # one image, saved twice
MIN_CENTRE_CORRELATION = 0.92
SKETCH_LENGTH = 128  # dimensions of a sketch, which is a random projection of an image's edges
SKETCH_ERROR = 0.1  # two standard deviations of a correlation estimated from sketches
CLIP_QUANTILE = 0.5  # of an image's edges. Those of a frame are stronger, and fewer.
MIN_CLIP_LEVELS = 3  # grey levels; weaker edges are mostly rounding
CONTROL_IMAGES = 16
# The nearest images are no controls, as they may be further copies: this many, or this share of all if that is more.
MIN_SKIPPED_NEIGHBOURS = 8
SKIPPED_SHARE = 0.02
BATCH_SIZE = 256  # images

Rows = NDArray[np.float32]
Indices = NDArray[np.intp]


@dataclass(frozen=True)
class SimilarityIndex:
    """A nearest-neighbour search over a dataset's images.

    Attributes:
        thumbnails: greyscale, shape (images, size, size).
        digests: hashes of the pixels, shape (images,).
    """

    thumbnails: NDArray[np.uint8]
    digests: NDArray[np.uint64]

    def nearest(self, queries: Indices, candidates: Indices) -> tuple[Indices, Rows]:
        """Find each query image's most similar candidate, other than itself and its exact duplicates.

        Returns:
            Indices and correlations, each of shape (queries,). The correlation is -1 if no candidate comes close to
            MIN_SIMILAR_CORRELATION.
        """
        neighbours = np.zeros(len(queries), np.intp)
        correlations = np.full(len(queries), -1, np.float32)
        if not len(candidates):
            return neighbours, correlations
        candidate_sketches = self._sketches[candidates].T
        for start in range(0, len(queries), BATCH_SIZE):
            block = queries[start : start + BATCH_SIZE]
            estimates = self._sketches[block] @ candidate_sketches
            estimates[self.digests[block][:, None] == self.digests[candidates]] = -1
            neighbours[start : start + BATCH_SIZE] = candidates[estimates.argmax(axis=1)]
            for position in start + np.flatnonzero(estimates.max(axis=1) >= MIN_SIMILAR_CORRELATION - SKETCH_ERROR):
                correlations[position] = self._correlation(queries[position], int(neighbours[position]))
        return neighbours, correlations

    @cached_property
    def _sketches(self) -> Rows:
        """Shape (images, SKETCH_LENGTH). Random projections preserve correlations (Johnson-Lindenstrauss lemma)."""
        count, size, _ = self.thumbnails.shape
        projection = np.random.default_rng(0).normal(size=(2 * size * (size - 1), SKETCH_LENGTH)).astype(np.float32)
        blocks = (self.thumbnails[start : start + BATCH_SIZE] for start in range(0, count, BATCH_SIZE))
        return np.concatenate([_l2_normalize(_edges(block) @ projection) for block in blocks])

    def _correlation(self, first: int, second: int) -> float:
        """No frame covers the centre, so equal centres suffice, even if many images share them, as those of a clip."""
        margin = self.thumbnails.shape[1] // 4
        centres = _edges(self.thumbnails[[first, second], margin:-margin, margin:-margin])
        correlation = float(centres[0] @ centres[1])
        return correlation if correlation >= MIN_CENTRE_CORRELATION else self._partial_correlation(first, second)

    def _partial_correlation(self, first: int, second: int) -> float:
        """Correlate what is left of two images' edges after a regression on those of similar images."""
        step = max(1, len(self.digests) // 5000)  # a sample suffices, and bounds the time
        nearest_first = step * np.argsort(-(self._sketches[::step] @ self._sketches[first]))
        skipped = max(MIN_SKIPPED_NEIGHBOURS, int(SKIPPED_SHARE * len(nearest_first)))
        others = nearest_first[~np.isin(self.digests[nearest_first], self.digests[[first, second]])]
        control_images = self.thumbnails[others[skipped : skipped + CONTROL_IMAGES]]
        pair = _edges(self.thumbnails[[first, second]])
        controls = _edges(control_images)
        if len(controls) == CONTROL_IMAGES:
            # Burnt-in text is left out altogether: a copy blurs it, which no regression on sharp text removes.
            differences = _differences(control_images)
            is_content = np.abs(differences.mean(axis=0)) < 2 * differences.std(axis=0)
            pair, controls = pair[:, is_content], controls[:, is_content]
        coefficients = np.linalg.lstsq(controls @ controls.T, controls @ pair.T, rcond=1e-5)[0]
        residuals = _l2_normalize(pair - coefficients.T.astype(np.float32) @ controls)
        return float(residuals[0] @ residuals[1])


def _differences(thumbnails: NDArray[np.uint8]) -> Rows:
    """Return the differences of adjacent pixels: shape (images, 2 x size x (size - 1))."""
    count, size, _ = thumbnails.shape
    grey = thumbnails.astype(np.float32)
    return np.hstack([np.diff(grey, axis=axis).reshape(count, size * (size - 1)) for axis in (1, 2)])


def _edges(thumbnails: NDArray[np.uint8]) -> Rows:
    """Return the `_differences`, clipped and L2-normalized."""
    edges = _differences(thumbnails)
    rank = int(CLIP_QUANTILE * edges.shape[1])
    limits = np.maximum(np.partition(np.abs(edges), rank, axis=1)[:, [rank]], MIN_CLIP_LEVELS)
    return _l2_normalize(edges.clip(-limits, limits))


def _l2_normalize(rows: Rows) -> Rows:
    scaled: Rows = rows / np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), np.float32(1e-6))
    return scaled
