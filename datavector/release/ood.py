"""Out-of-distribution (OOD) detection by the Mahalanobis distance to the reference set.

A classifier gives any image a diagnosis, even a photograph of a house, but the features of such an image are far from
those of the reference set (arXiv 1807.03888). One mean and covariance are shared by all classes: that detects as well
as per-class means, and needs no minimum number of images per class.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.artifacts.training_recipe import Recipe
from datavector.errors import ReleaseError

MIN_IMAGES = 20  # fewer cannot give a threshold
# The threshold, in standard deviations above the mean distance. bench/README.md has the error rates.
THRESHOLD_STDS = 3.0
# Full fine-tuning spreads the classes apart, so foreign images stand out less: with DINOv2, 3.0 missed up to half.
FULL_FINE_TUNING_THRESHOLD_STDS = 2.5
SHRINKAGE = 0.5  # the weight of the isotropic part of the covariance
# Reference images per retained principal component. More components detect no more OOD images, but reveal more about
# the reference images: membership inference has an AUROC of 0.66 with 16 images per component, and of 1.00 with 2.
IMAGES_PER_COMPONENT = 16
FOLDS = 5  # of the cross-validation that sets the threshold


@dataclass(frozen=True, eq=False)
class OodDetector:
    """A low-rank Gaussian model of the reference set's features.

    The distance of features f is sqrt(scale |f - mean|^2 - |components (f - mean)|^2). `fit` scales it so that 1 or
    more means OOD.

    Attributes:
        mean: float32, shape (features,).
        components: the principal components, each scaled so that it discounts the variance along it; float32, shape
            (components, features).
        scale: the inverse of the isotropic variance, divided by the squared threshold.
    """

    mean: FloatArray
    components: FloatArray
    scale: float

    @classmethod
    def fit(cls, features: FloatArray, threshold_stds: float = THRESHOLD_STDS) -> OodDetector | None:
        """Fit a detector; None if there are too few images, or their features are constant or not finite.

        Images that were used for fitting get smaller distances than new images, so the threshold is cross-validated.

        Args:
            features: the head's inputs for the reference set, shape (images, features).
            threshold_stds: the threshold, in standard deviations above the mean distance.
        """
        if len(features) < MIN_IMAGES or not np.isfinite(features).all():
            return None
        folds = np.arange(len(features)) % FOLDS
        distances = [_fit(features[folds != fold]).distances(features[folds == fold]) for fold in range(FOLDS)]
        held_out = np.concatenate(distances).astype(np.float64)
        threshold = float(held_out.mean() + threshold_stds * held_out.std())
        if not 0 < threshold < np.inf:
            return None
        detector = _fit(features)
        return cls(detector.mean, (detector.components / threshold).astype(FLOAT), detector.scale / threshold**2)

    def distances(self, features: FloatArray) -> FloatArray:
        """The distance of each image, shape (images,), from features of shape (images, features)."""
        centred = features - self.mean
        squared_distances = self.scale * (centred**2).sum(axis=1) - ((centred @ self.components.T) ** 2).sum(axis=1)
        distances: FloatArray = np.sqrt(np.maximum(squared_distances, 0))
        return distances

    def pack(self) -> bytes:
        """Serialise as little-endian float32: the scale, the mean, then the components."""
        return np.concatenate([[self.scale], self.mean, self.components.ravel()]).astype("<f4").tobytes()

    @classmethod
    def unpack(cls, packed: bytes, features: int) -> OodDetector:
        """Deserialise the output of `pack`, for a network whose feature dimension is `features`.

        Raises:
            ReleaseError: the size does not match, or a value is not finite.
        """
        row_bytes = FLOAT.itemsize * max(features, 1)
        # A valid size is one float (the scale) plus whole rows. Any other size gives no values, and fails below.
        values = np.frombuffer(packed, dtype=FLOAT) if len(packed) % row_bytes == FLOAT.itemsize else np.empty(0, FLOAT)
        if len(values) <= features or not np.isfinite(values).all():
            raise ReleaseError(
                "the release's out-of-distribution detector is damaged", remedy="contact the aggregator's operator"
            )
        return cls(values[1 : features + 1], values[features + 1 :].reshape(-1, features), float(values[0]))


def threshold_stds_for(recipe: Recipe) -> float:
    """Return the threshold for releases of a base model with this recipe."""
    return FULL_FINE_TUNING_THRESHOLD_STDS if recipe.mode.is_full_fine_tuning else THRESHOLD_STDS


def _fit(features: FloatArray) -> OodDetector:
    """Fit the mean and the shrunk covariance, without scaling distances to a threshold."""
    values = features.astype(np.float64)
    mean = values.mean(axis=0)
    _, singular_values, components = np.linalg.svd((values - mean) / np.sqrt(len(values)), full_matrices=False)
    rank = len(values) // IMAGES_PER_COMPONENT
    variances = (1 - SHRINKAGE) * singular_values[:rank] ** 2
    isotropic = max(SHRINKAGE * (singular_values**2).sum() / values.shape[1], float(np.finfo(FLOAT).tiny))
    # The inverse of (isotropic I + V diag(variances) Vᵀ) is I / isotropic - V diag(lengths²) Vᵀ, by Woodbury's
    # identity.
    lengths = np.sqrt(1 / isotropic - 1 / (isotropic + variances))
    return OodDetector(mean.astype(FLOAT), (lengths[:, None] * components[:rank]).astype(FLOAT), float(1 / isotropic))
