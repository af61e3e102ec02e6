"""Fits a version's out-of-distribution detector, and tests it on synthetic images that no hospital has.

Clients take an image that is not flagged for a familiar one. A detector that misses even these is worse than none.
"""

from __future__ import annotations

import hashlib
import string
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw

from datavector.artifacts.base_model import BaseModel, Input
from datavector.artifacts.reference_images import load_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.ood import OodDetector, OodOptions
from datavector.release.schema import OodTest

IMAGES_PER_KIND = 4
MIN_FLAGGED_SHARE = 0.8
CANVAS = 128  # pixels a side


class CheckedDetector(NamedTuple):
    """A detector, or None if it has failed its test; and that test, or None if no detector could be fitted."""

    detector: OodDetector | None = None
    test: OodTest | None = None


def fit_and_check_detector(base: BaseModel, weights: Path, head_inputs: FloatArray | None) -> CheckedDetector:
    """Fit the detector of merged weights. `head_inputs` are those of the reference set, if there are any."""
    reference = load_reference(base)
    if reference is None or head_inputs is None:
        return CheckedDetector()
    options = OodOptions.for_base(base, len(reference.images))
    foreign = draw_foreign_images(base.input)
    images = np.concatenate([foreign, reference.images]) if options.block else foreign
    features = extract_features(base, weights, images, options.block)
    secret_seed = int.from_bytes(hashlib.sha256(np.ascontiguousarray(reference.images).data).digest())
    detector = OodDetector.fit(features[len(foreign) :] if options.block else head_inputs, options, secret_seed)
    if detector is None:
        return CheckedDetector()
    flagged = int((detector.distances(features[: len(foreign)]) >= 1).sum())
    has_passed = flagged >= MIN_FLAGGED_SHARE * len(foreign)
    return CheckedDetector(detector if has_passed else None, {"images": len(foreign), "flagged": flagged})


def draw_foreign_images(input: Input) -> NDArray[np.uint8]:
    """Draw the same images each time, shape (images, size, size, 3). Half are grey, or all if the model sees greys."""
    random = np.random.default_rng(0)
    images = []
    for draw in (_blank, _noise, _stripes, _shapes, _text):
        for number in range(IMAGES_PER_KIND):
            image = draw(random).convert("RGB" if input.values == "colour" and number % 2 else "L")
            images.append(np.asarray(image.convert("RGB").resize((input.size,) * 2, Image.Resampling.BILINEAR)))
    return np.stack(images)


def _colour(random: np.random.Generator) -> tuple[int, ...]:
    return tuple(random.integers(256, size=3).tolist())


def _blank(random: np.random.Generator) -> Image.Image:
    return Image.new("RGB", (CANVAS, CANVAS), _colour(random))


def _noise(random: np.random.Generator) -> Image.Image:
    cells = int(random.integers(8, 48))
    return Image.fromarray(random.integers(256, size=(cells, cells, 3), dtype=np.uint8))


def _stripes(random: np.random.Generator) -> Image.Image:
    stripes = Image.fromarray(random.integers(256, size=(1, 16, 3), dtype=np.uint8))
    return stripes.resize((CANVAS, CANVAS), Image.Resampling.NEAREST).rotate(random.uniform(0, 180))


def _shapes(random: np.random.Generator) -> Image.Image:
    image = _blank(random)
    for corners in random.integers(CANVAS, size=(8, 6)).tolist():
        ImageDraw.Draw(image).polygon(corners, _colour(random))
    return image


def _text(random: np.random.Generator) -> Image.Image:
    image = Image.new("RGB", (CANVAS, CANVAS), "white")
    lines = random.choice([*string.ascii_letters], size=(9, 20))
    ImageDraw.Draw(image).multiline_text((4, 2), "\n".join(map("".join, lines)), "black")
    return image
