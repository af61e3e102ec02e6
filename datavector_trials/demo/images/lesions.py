"""Draw one synthetic skin lesion (`draw_lesion`), and simulate a hospital's camera on it (`photograph`).

A lesion is a shape with a colour, and layers of structures painted over it. "Depth" is where a pixel lies in the shape:
1 in the centre, 0 on the border, negative outside.

Tests: tests/datavector_trials/demo/test_synthetic.py.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFilter

FloatArray = NDArray[np.float32]
Colour = tuple[float, float, float]

MAX_ATYPICAL_SHARE = 0.45  # of another class's traits in an image; a larger share makes the classes overlap more

LABELS: Final = ("dermatofibroma", "keratosis", "melanoma", "nevus", "vascular")
TRAITS: Final[Mapping[str, Sequence[float | Colour]]] = {  # averages of each of LABELS, around which images vary
    # Colours are RGB from 0 to 1.
    "pigment": (
        (0.66, 0.46, 0.38),
        (0.60, 0.46, 0.32),
        (0.45, 0.29, 0.22),
        (0.54, 0.36, 0.25),
        (0.62, 0.28, 0.29),
    ),
    "second": (  # the colour of its darker parts
        (0.52, 0.33, 0.26),
        (0.40, 0.28, 0.19),
        (0.20, 0.14, 0.14),
        (0.38, 0.24, 0.17),
        (0.42, 0.15, 0.23),
    ),
    "density": (0.55, 0.75, 0.85, 0.75, 0.60),  # how little of the skin shows through
    "elongation": (0.12, 0.20, 0.28, 0.15, 0.18),
    "irregularity": (0.10, 0.20, 0.38, 0.12, 0.15),  # of the border
    "sharpness": (0.25, 0.90, 0.55, 0.45, 0.55),  # of the border
    "variegation": (0.25, 0.45, 0.85, 0.25, 0.40),  # how patchy its colours are
    "network": (0.55, 0.10, 0.40, 0.60, 0.00),  # pigmented honeycomb
    "globules": (0.10, 0.15, 0.45, 0.40, 0.05),  # brown dots in its inside
    "streaks": (0.05, 0.05, 0.60, 0.05, 0.00),  # dark lines across its border
    "veil": (0.00, 0.10, 0.60, 0.00, 0.15),  # blue-white patches
    "cysts": (0.10, 0.80, 0.05, 0.05, 0.00),  # white dots
    "openings": (0.00, 0.70, 0.00, 0.00, 0.00),  # black plugs
    "lacunae": (0.00, 0.00, 0.05, 0.00, 0.90),  # red to purple lakes
    "scar": (0.80, 0.00, 0.10, 0.00, 0.00),  # white centre
    "vessels": (0.30, 0.15, 0.30, 0.05, 0.40),  # red lines and dots
}


@dataclass(frozen=True)
class Look:
    """The appearance of a hospital's images, which depends on its patients and equipment."""

    tone: float  # mean skin tone, 0 light .. 1 dark
    gains: Colour  # white balance
    light: float  # exposure, 1 is neutral
    contrast: float
    vignette: float
    blur: float  # pixels at size 160
    noise: float
    quality: int  # of JPEG
    zoom: float  # typical radius of a lesion, as a share of half the image
    hairs: float  # mean number
    ruler: float  # share of images with one
    weights: tuple[float, ...]  # share of each class among the images


def draw_lesion(label: str, look: Look, rng: Generator, size: int) -> FloatArray:
    """Draw a lesion of the class `label` on the skin of a hospital's patient.

    Returns:
        float32, shape (size, size, 3), RGB about 0..1.
    """
    traits = _sample_traits(label, rng)
    image = _skin(look, rng, size)
    depth, angle = _shape(traits, look, rng, size)
    inside = 0.5 + 0.5 * np.tanh(depth * np.float32(3 + 18 * traits["sharpness"]))
    patches = np.clip(0.5 + traits["variegation"] * _noise(rng, size, 6) + 0.25 * (depth - 0.4), 0, 1)
    bulk = _rgb(traits["pigment"]) + patches[..., None] * (_rgb(traits["second"]) - _rgb(traits["pigment"]))
    image += (inside * (0.45 + 0.5 * traits["density"]))[..., None] * (bulk * (1.12 - 0.5 * look.tone) - image)

    _paint(image, inside * traits["veil"] * _soft_threshold(_noise(rng, size, 4), 0.55), (0.50, 0.55, 0.66), 0.75)
    lines = _honeycomb(rng, size) * np.clip(1.2 - 1.1 * np.abs(depth - 0.25), 0, 1)
    _paint(image, inside * traits["network"] * lines, (0.22, 0.13, 0.09), 0.7)
    _paint(image, inside * traits["scar"] * np.clip(1.6 * depth - 0.65, 0, 1), (0.90, 0.80, 0.76), 0.8)
    _paint(image, inside * _dots(rng, size, depth, 45 * traits["globules"], 0.018), (0.20, 0.12, 0.09), 0.65)
    _paint(image, inside * _dots(rng, size, depth, 16 * traits["openings"], 0.028), (0.10, 0.07, 0.05), 0.85)
    _paint(image, inside * _dots(rng, size, depth, 22 * traits["cysts"], 0.022), (0.96, 0.90, 0.78), 0.8)
    _paint(image, inside * _dots(rng, size, depth, 22 * traits["lacunae"], 0.065), (0.55, 0.08, 0.16), 0.7)
    _paint(image, _streaks(rng, size, depth, angle, traits["streaks"]), (0.13, 0.09, 0.08), 0.8)
    _paint(image, inside * _curves(rng, size, 9 * traits["vessels"], 0.25, 1), (0.70, 0.12, 0.14), 0.75)
    return image


def photograph(image: FloatArray, look: Look, rng: Generator) -> Image.Image:
    """Add hairs, a ruler, and the effects of a hospital's lighting, lens and sensor."""
    size = image.shape[0]
    _paint(image, _curves(rng, size, rng.poisson(look.hairs), 0.9, 2), (0.13, 0.09, 0.07), 0.85)
    if rng.random() < look.ruler:
        _paint(image, _ruler(rng, size), (0.10, 0.10, 0.12), 0.85)
    x, y = _grid(size)
    light = look.light * rng.normal(1, 0.05) * (1 + rng.normal(0, 0.06) * x + rng.normal(0, 0.06) * y)
    light *= 1 - look.vignette * np.clip(x * x + y * y - 0.35, 0, 2)
    gains = _rgb(look.gains) * (1 + 0.025 * rng.standard_normal(3, dtype=np.float32))
    image = (0.55 + look.contrast * (image - 0.55)) * light.astype(np.float32)[..., None] * gains
    grain = rng.standard_normal((size, size, 1), dtype=np.float32) + 0.6 * rng.standard_normal(image.shape, np.float32)
    blurred = _as_image(image).filter(ImageFilter.GaussianBlur(look.blur * size / 160))
    return _as_image(np.asarray(blurred, np.float32) / 255 + look.noise * grain)


def _as_image(image: NDArray[np.floating]) -> Image.Image:
    return Image.fromarray((np.clip(image, 0, 1) * 255 + 0.5).astype(np.uint8))


def _sample_traits(label: str, rng: Generator) -> dict[str, Any]:
    """Sample one lesion's traits: those of its class, mixed with another class's, and varied at random."""
    class_index = LABELS.index(label)
    other_index = (class_index + rng.integers(1, len(LABELS))) % len(LABELS)
    share = MAX_ATYPICAL_SHARE * rng.random()
    traits: dict[str, Any] = {}
    for name, values in TRAITS.items():
        table = np.array(values)
        mean = (1 - share) * table[class_index] + share * table[other_index]
        traits[name] = mean + rng.normal(0, 0.035, 3) if mean.ndim else float(mean * rng.uniform(0.35, 1.65))
    return traits


def _rgb(colour: Colour) -> FloatArray:
    return np.array(colour, dtype=np.float32)


@lru_cache(maxsize=4)
def _grid(size: int) -> tuple[FloatArray, FloatArray]:
    """The pixels' coordinates x (to the right) and y (downwards), from -1 to 1."""
    line = np.linspace(-1, 1, size, dtype=np.float32)
    x, y = np.meshgrid(line, line)
    return x, y


def _noise(rng: Generator, size: int, cells: int) -> FloatArray:
    """Smooth noise with a variance of about 1, shape (size, size), and about `cells` bumps along a side."""
    coarse = Image.fromarray(rng.standard_normal((cells + 2, cells + 2), dtype=np.float32))
    fine: FloatArray = np.asarray(coarse.resize((size, size), Image.Resampling.BICUBIC)) * np.float32(1.3)
    return fine


def _soft_threshold(noise: FloatArray, level: float) -> FloatArray:
    """A mask that rises from 0 to 1 where `noise` exceeds `level`."""
    mask: FloatArray = np.clip(4 * (noise - level), 0, 1)
    return mask


def _paint(image: FloatArray, mask: FloatArray, colour: Colour, strength: float) -> None:
    """Blend a colour into the image in place, with the opacity `strength * mask`. The mask has shape (size, size)."""
    opacity = np.clip(strength * mask, 0, 1).astype(np.float32)
    for channel, value in zip(image.transpose(2, 0, 1), _rgb(colour), strict=True):  # broadcasting over 3 is slow
        channel += opacity * (value - channel)


def _skin(look: Look, rng: Generator, size: int) -> FloatArray:
    tone = np.clip(look.tone + rng.normal(0, 0.09), 0, 1)
    colour = _rgb((0.94, 0.78, 0.69)) - np.float32(tone) * _rgb((0.45, 0.47, 0.47))
    texture: FloatArray = (
        0.022 * _noise(rng, size, 5) + 0.014 * _noise(rng, size, size // 6) + 0.010 * _noise(rng, size, size // 3)
    )
    flush: FloatArray = 0.012 * _noise(rng, size, 4)
    skin: FloatArray = colour + texture[..., None] + flush[..., None] * _rgb((1, -0.6, -0.4))
    return skin


def _shape(traits: Mapping[str, Any], look: Look, rng: Generator, size: int) -> tuple[FloatArray, FloatArray]:
    """The depth of each pixel, and its direction from the lesion's centre."""
    x, y = _grid(size)
    x = x - rng.normal(0, 0.09)
    y = y - rng.normal(0, 0.09)
    tilt = rng.uniform(0, math.pi)
    along = (x * math.cos(tilt) + y * math.sin(tilt)) * (1 - min(traits["elongation"], 0.5))
    across = y * math.cos(tilt) - x * math.sin(tilt)
    angle = np.arctan2(across, along)
    radius = look.zoom * math.exp(rng.normal(0, 0.16))
    angles = np.linspace(-np.pi, np.pi, 181)
    waves = [rng.normal(0, 0.9) / k**0.8 * np.cos(k * angles + rng.uniform(0, 2 * np.pi)) for k in range(2, 8)]
    bumps = np.interp(angle, angles, np.sum(waves, axis=0)).astype(np.float32) + 0.25 * _noise(rng, size, 12)
    border = radius * np.clip(1 + traits["irregularity"] * bumps, 0.35, 1.7)
    depth: FloatArray = 1 - np.hypot(along, across) / border
    return depth, angle


def _honeycomb(rng: Generator, size: int) -> FloatArray:
    """The lines of a slightly bent honeycomb."""
    x, y = _grid(size)
    frequency = rng.uniform(32, 48)
    rotation = rng.uniform(0, math.pi)
    x = x + 0.022 * _noise(rng, size, 7)
    y = y + 0.022 * _noise(rng, size, 7)
    angles = [rotation + index * 2 * math.pi / 3 for index in range(3)]
    waves = [np.cos(frequency * math.cos(angle) * x + frequency * math.sin(angle) * y) for angle in angles]
    return np.clip(0.35 - 0.6 * (waves[0] + waves[1] + waves[2]), 0, 1).astype(np.float32)


def _canvas(size: int) -> tuple[Image.Image, ImageDraw.ImageDraw]:
    """An empty mask at twice the resolution, for antialiasing."""
    canvas = Image.new("L", (2 * size, 2 * size))
    return canvas, ImageDraw.Draw(canvas)


def _to_mask(canvas: Image.Image) -> FloatArray:
    mask: FloatArray = np.asarray(canvas.reduce(2), np.float32) / np.float32(255)
    return mask


def _dots(rng: Generator, size: int, depth: FloatArray, mean: float, radius: float) -> FloatArray:
    """About `mean` round spots inside the lesion."""
    canvas, draw = _canvas(size)
    for _ in range(rng.poisson(mean)):
        x, y = rng.uniform(0.1, 0.9, 2)
        r = 2 * size * radius * rng.uniform(0.5, 1.4) / 2
        if depth[int(y * size), int(x * size)] > 0.1:
            x *= 2 * size
            y *= 2 * size
            shade = int(rng.uniform(140, 255))
            draw.ellipse((x - r, y - r * rng.uniform(0.7, 1), x + r, y + r), fill=shade)
    return _to_mask(canvas)


def _streaks(rng: Generator, size: int, depth: FloatArray, angle: FloatArray, strength: float) -> FloatArray:
    """Dark fingers across the border, on one side of the lesion."""
    count = rng.uniform(14, 30)
    phase = rng.uniform(0, 2 * np.pi)
    fingers = _soft_threshold(np.cos(count * angle + 2 * _noise(rng, size, 8)), 0.45)
    side = np.clip(0.5 + 1.2 * np.cos(angle - phase), 0, 1)
    across = np.clip(1 - np.abs(depth - 0.02) / 0.22, 0, 1)
    mask: FloatArray = np.float32(strength) * fingers * side * across
    return mask


def _curves(rng: Generator, size: int, mean: float, length: float, width: int) -> FloatArray:
    """About `mean` thin bent lines anywhere: hairs and vessels."""
    canvas, draw = _canvas(size)
    t = np.linspace(0, 1, 9)[:, None]
    for _ in range(rng.poisson(mean) if length < 0.5 else int(mean)):
        start = rng.uniform(0, 1, 2)
        direction = rng.uniform(0, 2 * np.pi)
        reach = length * rng.uniform(0.4, 1.2) * np.array([np.cos(direction), np.sin(direction)])
        bend = start + reach / 2 + rng.normal(0, 0.12 * length**0.5, 2)
        points = 2 * size * ((1 - t) ** 2 * start + 2 * t * (1 - t) * bend + t**2 * (start + reach))
        draw.line([(float(x), float(y)) for x, y in points], fill=int(rng.uniform(150, 255)), width=width)
    return _to_mask(canvas)


def _ruler(rng: Generator, size: int) -> FloatArray:
    """The marks of a ruler along one side."""
    canvas, draw = _canvas(size)
    step = 2 * size * rng.uniform(0.04, 0.08)
    for tick in range(int(2 * size / step) + 1):
        length = 0.07 if tick % 5 == 0 else 0.04
        draw.line((tick * step, 0, tick * step, 2 * size * length), fill=230, width=2)
    return np.rot90(_to_mask(canvas), int(rng.integers(4)))
