"""The Gaussian noise on a vector, which makes it harder to tell who was a patient. It is no formal guarantee.

Each trained tensor of two or more dimensions gets noise, whose standard deviation is `Recipe.noise` times the root mean
square of the base model's tensor. Biases and norms get none.

The noise is a pseudorandom function of the hospital's secret and the vector. The same weights therefore give the same
file, since two draws would average out, and other weights get independent noise, since equal draws would cancel. The
stream is SHAKE-256. The state of NumPy's generators could be recovered from their output, which a vector hardly hides,
and their distributions may change with NumPy's version.
"""

import hashlib
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray

DINOV2_SMALL = "dinov2_small"
DINOV2_SMALL_NOISE = 0.08  # found by training; see docs/privacy.md
# Noisy values are rounded to this fraction of the standard deviation. Their last bits then depend neither on the
# weights nor on how a CPU rounds logarithms.
RESOLUTION = 2**-10


def default_min_noise(base: BaseModelFolder) -> float:
    """Return the least noise with which an agent trains `base`, unless its settings name another minimum."""
    return DINOV2_SMALL_NOISE if base.architecture == DINOV2_SMALL else base.measured_noise


def noise_scales(base: BaseModelFolder) -> Mapping[str, float]:
    """Return the noise's standard deviation by tensor name. Tensors without noise are omitted."""
    if not base.recipe.noise:
        return {}
    scales = {}
    with base.open() as weights:
        for spec in base.trainable_layout.tensors:
            if len(spec.shape) < 2 or not spec.elements or spec.name in base.fixed_tensors:
                continue
            root_mean_square = np.sqrt(np.square(weights.read(spec.name), dtype=np.float64).mean())
            scales[spec.name] = float(np.float32(base.recipe.noise * root_mean_square))  # whatever the order of the sum
    return {name: scale for name, scale in scales.items() if scale}


def add_noise(delta: FloatArray, name: str, scale: float, key: bytes) -> FloatArray:
    """Return a vector's tensor with its noise.

    Args:
        scale: the noise's standard deviation.
        key: 32 secret bytes, which differ from vector to vector.
    """
    noise = _standard_normal(key + f"{name} {scale.hex()}".encode(), delta.size).reshape(delta.shape)
    step = RESOLUTION * scale
    return (step * np.rint((delta + scale * noise) / step)).astype(FLOAT)


def _standard_normal(seed: bytes, count: int) -> NDArray[np.float64]:
    """Draw `count` values by the Box-Muller transform."""
    words = np.frombuffer(hashlib.shake_256(seed).digest(8 * ((count + 1) // 2)), dtype="<u4")
    first, second = ((words + 0.5) / 2**32).reshape(2, -1)
    radius = np.sqrt(-2 * np.log(first))
    angle = 2 * np.pi * second
    return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:count]
