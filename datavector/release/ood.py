"""The pictures that a network knows: how far a picture is from the site's labelled images, as a part of the graph.

A network gives every picture a diagnosis, a photograph of a house too. But what its last layer takes then lies far from
what it takes for the site's images. The distance is Mahalanobis' (arXiv 1807.03888), with one mean and one covariance
for all classes: that tells as much as a mean for each, and asks for no class to have many images.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.errors import ReleaseError

FEWEST_IMAGES = 20  # fewer images do not say what is far
FAR = 3.0  # the limit: so many standard deviations above the mean distance; bench/README.md has the effect of others
SHRUNK = 0.5  # the share of the covariance that is replaced by the same variance in all directions
# Images for each direction in which the variance is kept. More directions notice no more pictures, but tell more of the
# site's images: whether a picture is one of them can be told with an AUROC of .66, and of 1.00 with 2 for a direction.
IMAGES_A_DIRECTION = 16
PARTS = 5  # of the site's images: each part is measured by the others


@dataclass(frozen=True, eq=False)
class Familiar:
    """The site's images, as a network sees them.

    The distance of features f is sqrt(scale |f - mean|^2 - |directions (f - mean)|^2), and 1 at the limit.

    Attributes:
        mean: float32, shape (features,).
        directions: float32, shape (directions, features): those in which the images vary most, the longer the more.
    """

    mean: FloatArray
    directions: FloatArray
    scale: float

    @classmethod
    def learn(cls, features: FloatArray, far: float = FAR) -> Familiar | None:
        """Learns which features are familiar; None if the images are too few, or all alike.

        The images that give mean and covariance lie closer to them than others do. So the limit comes from images that
        were left out.

        Args:
            features: of the site's images, shape (images, features): what the last layer takes.
            far: as FAR.
        """
        if len(features) < FEWEST_IMAGES or not np.isfinite(features).all():
            return None
        part = np.arange(len(features)) % PARTS
        distances = [_fit(features[part != each]).distances(features[part == each]) for each in range(PARTS)]
        left_out = np.concatenate(distances).astype(np.float64)
        limit = float(left_out.mean() + far * left_out.std())
        if not 0 < limit < np.inf:
            return None
        found = _fit(features)
        return cls(found.mean, (found.directions / limit).astype(FLOAT), found.scale / limit**2)

    def distances(self, features: FloatArray) -> FloatArray:
        """The distance of each image, shape (images,), from features of shape (images, features)."""
        apart = features - self.mean
        squares = self.scale * (apart**2).sum(axis=1) - ((apart @ self.directions.T) ** 2).sum(axis=1)
        found: FloatArray = np.sqrt(np.maximum(squares, 0))
        return found

    def pack(self) -> bytes:
        """All numbers as float32, little-endian: the scale, the mean, then the directions, one after the other."""
        return np.concatenate([[self.scale], self.mean, self.directions.ravel()]).astype("<f4").tobytes()

    @classmethod
    def unpack(cls, packed: bytes, features: int) -> Familiar:
        """Reads what `pack` wrote, for a network with so many features.

        Raises:
            ReleaseError: it is of other features, or no number.
        """
        row = FLOAT.itemsize * max(features, 1)
        values = np.frombuffer(packed, dtype=FLOAT) if len(packed) % row == FLOAT.itemsize else np.empty(0, FLOAT)
        if len(values) <= features or not np.isfinite(values).all():
            raise ReleaseError("what a release takes to be familiar is damaged", remedy="ask the aggregation site")
        return cls(values[1 : features + 1], values[features + 1 :].reshape(-1, features), float(values[0]))


def _fit(features: FloatArray) -> Familiar:
    """Mean and covariance of features, with distances that are not yet in units of a limit."""
    values = features.astype(np.float64)
    mean = values.mean(axis=0)
    _, deviations, directions = np.linalg.svd((values - mean) / np.sqrt(len(values)), full_matrices=False)
    kept = len(values) // IMAGES_A_DIRECTION
    variances = (1 - SHRUNK) * deviations[:kept] ** 2
    everywhere = max(SHRUNK * (deviations**2).sum() / values.shape[1], float(np.finfo(FLOAT).tiny))
    lengths = np.sqrt(1 / everywhere - 1 / (everywhere + variances))
    return Familiar(mean.astype(FLOAT), (lengths[:, None] * directions[:kept]).astype(FLOAT), float(1 / everywhere))
