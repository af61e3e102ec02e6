"""Errors of the data check's near-duplicate search, on real images in the frames of several devices.

One image of each patient is used, so every match is false. Copies are then planted: resized, darker, and saved as JPEG.
"""

import argparse
import io
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw, ImageFilter

from bench.common.tables import print_table
from datavector.data import ImageDataset, ManifestOptions
from datavector.data.checks.pixels import compute_signatures
from datavector.data.checks.similarity import MIN_SIMILAR_CORRELATION

SIZE = 126
MAX_IMAGES = 1500
PLANTED_SHARE = 0.1

Frame = Callable[[Image.Image, int], Image.Image]
"""Puts the image with this number into a device's frame."""


def round_field(image: Image.Image, _number: int) -> Image.Image:
    """As of a fundus camera."""
    mask = Image.new("L", image.size)
    ImageDraw.Draw(mask).ellipse((0, 0, SIZE - 1, SIZE - 1), fill=255)
    return Image.composite(image, Image.new("RGB", image.size), mask)


def vignette(image: Image.Image, number: int) -> Image.Image:
    """As of a dermatoscope: a soft edge, which moves a little between images."""
    x, y = np.random.default_rng(number).integers(-2, 3, 2).tolist()
    mask = Image.new("L", image.size)
    ImageDraw.Draw(mask).ellipse((6 + x, 6 + y, SIZE - 6 + x, SIZE - 6 + y), fill=255)
    return Image.composite(image, Image.new("RGB", image.size, "#141414"), mask.filter(ImageFilter.GaussianBlur(9)))


def fan(image: Image.Image, _number: int) -> Image.Image:
    """As of an ultrasound scanner, amid burnt-in text."""
    screen = Image.new("RGB", image.size)
    ImageDraw.Draw(screen).multiline_text((1, 0), "\n".join(["C5-2 MI 1.2 Gn 60 TIS 0.4"] * 9), fill="white")
    mask = Image.new("L", image.size)
    ImageDraw.Draw(mask).pieslice((-45, -98, SIZE + 45, 118), 55, 125, fill=255)
    return Image.composite(image, screen, mask)


def several_devices(image: Image.Image, number: int) -> Image.Image:
    """A tenth of the images in the vignette, three tenths in the fan, and the rest in the round field."""
    frames: list[Frame] = [vignette, *[fan] * 3, *[round_field] * 6]
    return frames[number % 10](image, number)


FRAMES: dict[str, Frame] = {
    "plain": lambda image, _: image,
    "round field": round_field,
    "vignette": vignette,
    "fan": fan,
    "several devices": several_devices,
}


def degraded_copy(image: Image.Image) -> Image.Image:
    file = io.BytesIO()
    image.resize((100, 100)).point(lambda level: int(0.9 * level)).save(file, "JPEG", quality=85)
    return Image.open(file).resize(image.size)


def error_rates(images: Sequence[Image.Image], frame: Frame) -> tuple[float, float]:
    """Return the share of these different images that match another, and the share of planted copies that are found."""
    framed = [frame(image, number) for number, image in enumerate(images)]
    copies = [degraded_copy(image) for image in framed[: round(PLANTED_SHARE * len(framed))]]
    pixels = np.stack([np.asarray(image) for image in (*framed, *copies)])
    signatures = compute_signatures(pixels.transpose(0, 3, 1, 2))
    originals = np.arange(len(framed))
    neighbours, correlations = signatures.nearest(np.arange(len(pixels)), originals)
    is_match = correlations >= MIN_SIMILAR_CORRELATION
    is_found = is_match[len(framed) :] & (neighbours[len(framed) :] == originals[: len(copies)])
    return float(is_match[originals].mean()), float(is_found.mean())


def load_images(source: Path) -> list[Image.Image]:
    paths = {record.group or record.path: record.path for record in ImageDataset.read(source, ManifestOptions())}
    chosen = np.random.default_rng(0).permutation([*map(str, paths.values())])[:MAX_IMAGES]
    return [Image.open(path).convert("RGB").resize((SIZE, SIZE)) for path in chosen]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sources", nargs="+", type=Path, help="image folders or manifests, with patient IDs")
    for source in parser.parse_args().sources:
        images = load_images(source)
        rows = {name: [f"{100 * rate:.1f}" for rate in error_rates(images, frame)] for name, frame in FRAMES.items()}
        print_table(f"{source.name}, {len(images)} images:", ["False matches, %", "Copies found, %"], rows)


if __name__ == "__main__":
    main()
