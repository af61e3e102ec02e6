"""Tests an out-of-distribution detector on synthetic images that no hospital has.

Clients take an image that is not flagged for a familiar one. A detector that misses even these is worse than none.

Tests: tests/datavector/release/graph/test_ood.py.
"""

import math
import string
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw

from datavector.artifacts.base_model import Input
from datavector.artifacts.safetensors_io import FloatArray
from datavector.release.graph.ood import OodDetector
from datavector.release.schema import OodTest

IMAGES_PER_KIND = 4
MIN_FLAGGED_SHARE = 0.8
CANVAS = 128  # pixels a side


def run_self_test(detector: OodDetector, foreign_features: FloatArray) -> OodTest:
    """Count how many of `draw_foreign_images` a detector flags."""
    return {"images": len(foreign_features), "flagged": int((detector.distances(foreign_features) >= 1).sum())}


def has_passed(test: OodTest) -> bool:
    return test["flagged"] >= MIN_FLAGGED_SHARE * test["images"]


def within_self_test(detector: OodDetector, foreign_features: FloatArray) -> OodDetector:
    """Lower the highest threshold that hospitals may set, so that the detector passes its test at that one too."""
    required = math.ceil(MIN_FLAGGED_SHARE * len(foreign_features))
    if not (detector.limits and required):
        return detector
    lowest, highest = detector.limits
    last_flagged = np.sort(detector.distances(foreign_features))[-required]
    return replace(detector, limits=(lowest, min(highest, math.floor(100 * last_flagged) / 100)))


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
