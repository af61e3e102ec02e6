"""Out-of-distribution (OOD) detection by the Mahalanobis distance to the reference set.

A classifier gives any image a diagnosis, even a photograph of a house, but the features of such an image are far from
those of the reference set (arXiv 1807.03888). One mean and covariance are shared by all classes: that detects as well
as per-class means, and needs no minimum number of images per class.

Full fine-tuning reduces the head's inputs to what separates the classes, so that foreign images no longer stand out.
DINOv2's detector therefore reads an early block. Throughout, `block` counts the blocks before the features, which are
the class token and the mean patch token, each standardised; 0 stands for the head's inputs.

The threshold that `fit` chooses is provisional: see `datavector.release.ood_threshold`.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.errors import ReleaseError
from datavector.release.ood_threshold import Limits

MIN_IMAGES = 20  # fewer cannot give a threshold
# A DINOv2 layer whose input is the output of this many blocks.
LAYER_AFTER_BLOCK = "encoder.layers.encoder_layer_{}.ln_1"
EARLY_BLOCK = 4  # 3 and 5 are about as good
SHRINKAGE = 0.5  # the weight of the isotropic part of the covariance
# Reference patients per retained principal component. More components detect no more OOD images, but reveal more about
# the reference set: with one image of each, membership inference has an AUROC of 0.66 at 16, and of 1.00 at 2.
PATIENTS_PER_COMPONENT = 16
# An early block tells single images apart better than the head's inputs do. So that its detector reveals no more, its
# mean gets noise, and a smaller reference set than this gets no components.
MIN_PATIENTS_FOR_BLOCK_COMPONENTS = 100
FOLDS = 5  # of the cross-validation that sets the threshold
THRESHOLD_STDS = 2.5  # above the reference set's mean distance
# A narrow reference set is far from everything, and needs a margin for other hospitals' scanners. A broad one has no
# room for a margin. The *room* is the distance of the nearest synthetic image, as a multiple of the plain threshold.
ROOM_WITHOUT_MARGIN = 1.5
ROOM_EXPONENT = 1 / 3
MAX_HOSPITALS_MARGIN = 1.75  # the highest threshold that hospitals may set, as a multiple of the plain one
TOKEN_EPSILON = 1e-5  # is added to a token's variance


class OodOptions(NamedTuple):
    """Which features a detector reads, and its threshold. bench/README.md has the error rates.

    Attributes:
        margin: the highest factor on the threshold. An early block also tells scanners apart, which must pass.
        mean_noise: the standard deviation of the noise on the mean, in units of a typical patient's effect on it.
    """

    block: int = 0
    margin: float = 1.0
    mean_noise: float = 0.0
    has_components: bool = True

    @classmethod
    def for_base(cls, base: BaseModelFolder, reference_patients: int) -> OodOptions:
        block = max((block for block in range(1, EARLY_BLOCK + 1) if _count_features(base, block)), default=0)
        if not block:
            return cls()
        has_components = reference_patients >= MIN_PATIENTS_FOR_BLOCK_COMPONENTS
        return cls(block, margin=1.3, mean_noise=1.5, has_components=has_components)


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
        limits: None for a detector of 0.23.0 or older, whose threshold is final, and which reads of a block only the
            plain mean patch token.
    """

    mean: FloatArray
    components: FloatArray
    scale: float
    block: int = 0
    limits: Limits | None = None

    @classmethod
    def fit(
        cls,
        features: FloatArray,
        options: OodOptions,
        seed: int = 0,
        patients: NDArray[np.int64] | None = None,
        foreign: FloatArray | None = None,
    ) -> OodDetector | None:
        """Fit a detector; None if there are too few images, or their features are constant or not finite.

        Images that were used for fitting get smaller distances than new images, so the threshold is cross-validated.

        Args:
            features: those of the reference set, shape (images, features).
            seed: of the noise. It must be secret, and the same for all releases, so that they do not average it out.
            patients: a number for each image. One patient's images resemble each other, so they share a fold, and
                count once towards the number of components and the noise.
            foreign: the features of synthetic images, which limit the margin.
        """
        if len(features) < MIN_IMAGES or not np.isfinite(features).all():
            return None
        images = np.arange(len(features))
        patients = images if patients is None else np.unique(patients, return_inverse=True)[1]
        folds = (patients if len(set(patients)) >= FOLDS else images) % FOLDS
        distances = [
            _fit(features[folds != fold], patients[folds != fold], options).distances(features[folds == fold])
            for fold in range(FOLDS)
        ]
        held_out = np.concatenate(distances).astype(np.float64)
        threshold = float(held_out.mean() + THRESHOLD_STDS * held_out.std())
        if not 0 < threshold < np.inf:
            return None
        detector = _fit(features, patients, options)
        room = np.inf if foreign is None else float(detector.distances(foreign).min()) / threshold
        margin = float(np.clip((room / ROOM_WITHOUT_MARGIN) ** ROOM_EXPONENT, 1, options.margin))
        noise_std = options.mean_noise * _typical_effect_on_mean(features, patients)
        mean = np.random.default_rng(seed).normal(detector.mean, noise_std).astype(FLOAT)
        # The noise is nearly orthogonal to every image, so it adds the same to all squared distances.
        plain, threshold = np.hypot([threshold, margin * threshold], detector.distances(mean[None])[0]).tolist()
        limits = round(plain / threshold, 2), round(MAX_HOSPITALS_MARGIN * plain / threshold, 2)
        components = (detector.components / threshold).astype(FLOAT)
        return cls(mean, components, detector.scale / threshold**2, options.block, limits)

    def select(self, outputs: FloatArray) -> FloatArray:
        """Return the detector's features, from the head's inputs or from both plain tokens of its block."""
        if not self.block:
            return outputs
        return standardise_tokens(outputs) if self.limits else outputs[:, -len(self.mean) :]

    def distances(self, features: FloatArray) -> FloatArray:
        """The distance of each image, shape (images,), from features of shape (images, features)."""
        centred = features - self.mean
        squared_distances = self.scale * (centred**2).sum(axis=1) - ((centred @ self.components.T) ** 2).sum(axis=1)
        distances: FloatArray = np.sqrt(np.maximum(squared_distances, 0))
        return distances

    def pack(self) -> bytes:
        """Serialise as little-endian float32: the scale, the limits if it has any, the mean, then the components."""
        header = [self.scale, *(self.limits or ())]
        return np.concatenate([header, self.mean, self.components.ravel()]).astype("<f4").tobytes()

    @classmethod
    def unpack(cls, packed: bytes, base: BaseModelFolder, block: int = 0) -> OodDetector:
        """Deserialise the output of `pack`, for the features after a block of this base model.

        Raises:
            ReleaseError: the size does not match, or a value is not finite.
        """
        values = np.frombuffer(b"" if len(packed) % FLOAT.itemsize else packed, dtype=FLOAT)
        width = _count_features(base, block)
        has_limits = len(values) % max(width, 1) != 1
        header, rows = np.split(values, [3 if has_limits else 1])
        features = 2 * width if block and has_limits else width
        is_whole = 0 < features <= len(rows) and not len(rows) % features
        if not (is_whole and np.isfinite(values).all()):
            raise ReleaseError(
                "the release's out-of-distribution detector is damaged", remedy="contact the aggregator's operator"
            )
        scale, *bounds = header.tolist()
        limits = (round(bounds[0], 2), round(bounds[1], 2)) if bounds else None
        return cls(rows[:features], rows[features:].reshape(-1, features), scale, block, limits)


def standardise_tokens(tokens: FloatArray) -> FloatArray:
    """Give each of two tokens a mean of 0 and a variance of 1, over its own values; shape (images, 2 * width)."""
    pairs = tokens.reshape(len(tokens), 2, -1)
    standardised = (pairs - pairs.mean(axis=2, keepdims=True)) / np.sqrt(
        pairs.var(axis=2, keepdims=True) + TOKEN_EPSILON
    )
    return np.asarray(standardised.reshape(tokens.shape))


def _count_features(base: BaseModelFolder, block: int) -> int:
    """Return the width of a token after a block, or of the head's inputs; 0 if the network has no such block."""
    if not block:
        return base.features
    layer = base.trainable_layout.by_name.get(f"{LAYER_AFTER_BLOCK.format(block)}.weight")
    return layer.elements if layer else 0


def _typical_effect_on_mean(features: FloatArray, patients: NDArray[np.int64]) -> float:
    """Return the root mean square of the distances by which each patient's images move the mean."""
    effects = np.zeros((patients.max() + 1, features.shape[1]))
    np.add.at(effects, patients, (features - features.mean(axis=0)) / len(features))
    return float(np.sqrt((effects**2).sum(axis=1).mean()))


def _fit(features: FloatArray, patients: NDArray[np.int64], options: OodOptions) -> OodDetector:
    """Fit the mean and the shrunk covariance, without scaling distances to a threshold."""
    values = features.astype(np.float64)
    mean = values.mean(axis=0)
    _, singular_values, components = np.linalg.svd((values - mean) / np.sqrt(len(values)), full_matrices=False)
    rank = len(set(patients)) // PATIENTS_PER_COMPONENT if options.has_components else 0
    variances = (1 - SHRINKAGE) * singular_values[:rank] ** 2
    isotropic = max(SHRINKAGE * (singular_values**2).sum() / values.shape[1], float(np.finfo(FLOAT).tiny))
    # The inverse of (isotropic I + V diag(variances) Vᵀ) is I / isotropic - V diag(lengths²) Vᵀ, by Woodbury's
    # identity.
    lengths = np.sqrt(1 / isotropic - 1 / (isotropic + variances))
    scaled = lengths[:, None] * components[:rank]
    if not rank:  # one of length 0, as not every runtime takes empty tensors
        scaled = np.zeros_like(components[:1])
    return OodDetector(mean.astype(FLOAT), scaled.astype(FLOAT), float(1 / isotropic))
