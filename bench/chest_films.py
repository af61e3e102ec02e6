"""Synthetic chest films with up to four findings. A model that is trained on them knows nothing about real ones."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw, ImageFilter

FINDINGS = ("effusion", "cardiomegaly", "nodule", "opacity")
PREVALENCE = 0.3  # of each finding
SIZE = 252  # pixels
UNIT = SIZE / 100  # coordinates are in percent of the film's side
TEST_SCANNERS = 4


def scanner_of_test_film(index: int) -> np.random.Generator:
    """The `scanner` of a test film. Films take turns among TEST_SCANNERS, none of which is a hospital's."""
    return np.random.default_rng([index % TEST_SCANNERS, 5])


def draw_film(findings: Sequence[int], random: np.random.Generator, scanner: np.random.Generator) -> Image.Image:
    """Draw a film.

    Args:
        findings: 1 for each of FINDINGS that the film shows.
        scanner: draws the contrast, blur and noise level. Seed it anew for each film of a hospital.
    """
    effusion, cardiomegaly, nodule, opacity = findings
    film = Image.new("L", (SIZE, SIZE), int(random.uniform(150, 180)))
    pen = ImageDraw.Draw(film)
    shift_x, shift_y = random.uniform(-3, 3, 2)

    def ellipse(x: float, y: float, width: float, height: float, grey: float) -> None:
        box = (x - width / 2 + shift_x, y - height / 2 + shift_y, x + width / 2 + shift_x, y + height / 2 + shift_y)
        pen.ellipse(_to_pixels(*box), fill=int(grey))

    lung_grey = random.uniform(40, 70)
    for lung_x in (28, 72):
        ellipse(lung_x, 48, random.uniform(30, 34), 66, lung_grey)
    for rib in range(8):
        top = (18 + 8 * rib + shift_y) * UNIT
        for left in (12, 55):
            box = [(left + shift_x) * UNIT, top, (left + 33 + shift_x) * UNIT, top + 14 * UNIT]
            pen.arc(box, 190, 350, fill=int(lung_grey + random.uniform(18, 30)), width=int(1.5 * UNIT))
    heart_width = random.uniform(33, 41) if cardiomegaly else random.uniform(26, 35)
    ellipse(54, 62, heart_width, 30, 185)
    if effusion:  # hides the lower end of a lung
        x = random.choice([28, 72])
        top = random.uniform(71, 77) + shift_y
        pen.rectangle(_to_pixels(x - 17, top, x + 17, 83), fill=int(random.uniform(140, 180)))
    if nodule:
        x = random.choice([22, 78]) + random.uniform(-3, 3)
        y = random.uniform(26, 48)
        diameter = random.uniform(3, 5)
        ellipse(x, y, diameter, diameter, lung_grey + random.uniform(25, 60))
    if opacity:
        haze = Image.new("L", film.size, 0)
        x = random.choice([27, 73])
        y = random.uniform(30, 50)
        ImageDraw.Draw(haze).ellipse(_to_pixels(x - 13, y - 10, x + 13, y + 10), fill=int(random.uniform(20, 60)))
        film.paste(190, mask=haze.filter(ImageFilter.GaussianBlur(5 * UNIT)))
    film = film.filter(ImageFilter.GaussianBlur(scanner.uniform(0.4, 1.2) * UNIT / 2))
    values = np.asarray(film, dtype=np.float64) * scanner.uniform(0.8, 1.1) + scanner.uniform(-20, 20)
    values += random.normal(0, scanner.uniform(8, 16), values.shape)
    return Image.fromarray(values.clip(0, 255).astype(np.uint8))


def _to_pixels(*coordinates: float) -> list[float]:
    return [coordinate * UNIT for coordinate in coordinates]
