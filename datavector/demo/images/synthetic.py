"""Draws the demo's data set: skin lesions of five classes, as several hospitals would photograph them.

Classes differ in what dermatologists look for, such as colours, border, streaks and vessels (Argenziano et al., J Am
Acad Dermatol 2003; 48: 679-693), but they overlap, so no model can be right about every image. Hospitals differ in
their patients and cameras. A model trained on these images knows nothing about real skin.
"""

from __future__ import annotations

import csv
import io
import multiprocessing
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from itertools import repeat
from pathlib import Path
from typing import Final

import numpy as np

from datavector.demo.images.lesions import LABELS, Look, draw_lesion, photograph
from datavector.errors import UsageError
from datavector.utils.console import ProgressCallback
from datavector.utils.fs import atomic_write, translate_disk_full

HOSPITALS: Final = ("north", "south", "east", "west")
SEEDS: Final = {"train": 0, "test": 2}  # images of different splits are drawn from different random numbers
CLINIC: Final = 3  # west, where most patients have a naevus; the others see who is referred
COLUMNS: Final = ("file", "label", "split", "hospital")


def synthesise(
    output: Path,
    *,
    hospitals: int = 4,
    images: int = 120,
    test_images: int = 100,
    seed: int = 0,
    size: int = 160,
    processes: int = 1,
    progress: ProgressCallback | None = None,
) -> Path:
    """Draws JPEG images into `output/<split>/<label>/`, and lists them in `output/manifest.csv`.

    Training and test images of a hospital have the same shares of each class. The same arguments always give the same
    files, with the same versions of numpy and Pillow.

    Args:
        images, test_images: of each hospital.
        size: side of the square images in pixels, at least 32.
        processes: the number of processes that draw at the same time.
        progress: called with the number of images drawn and of all.
    Returns:
        The manifest: columns file, label, split, hospital.
    """
    if hospitals < 1 or images < 1 or size < 32 or test_images < 0:
        raise UsageError(
            f"{images} images of {size} pixels for each of {hospitals} hospitals cannot be drawn",
            remedy="ask for at least one hospital, one image and 32 pixels",
        )
    plans = [*_plan(seed, "train", hospitals, images), *_plan(seed, "test", hospitals, test_images)]
    with translate_disk_full(output):
        for split, label in {(plan.split, plan.label) for plan in plans}:
            (output / split / label).mkdir(parents=True, exist_ok=True)
        with _mapper(processes) as mapper:
            for done, _ in enumerate(mapper(_draw, plans, repeat(output), repeat(size)), start=1):
                if progress:
                    progress(done, len(plans))
    return _write_manifest(output / "manifest.csv", plans)


@dataclass(frozen=True)
class _Plan:
    """An image to draw. It depends only on these values."""

    seed: int
    split: str
    hospital: int
    index: int
    label: str

    @property
    def file(self) -> str:
        return f"{self.split}/{self.label}/{hospital_name(self.hospital)}-{self.index:05}.jpg"


def hospital_name(number: int) -> str:
    """north, south, east, west, hospital-5, hospital-6, ..."""
    return HOSPITALS[number] if number < len(HOSPITALS) else f"hospital-{number + 1}"


def _plan(seed: int, split: str, hospitals: int, images: int) -> Iterator[_Plan]:
    for hospital in range(hospitals):
        edges = np.cumsum(hospital_look(seed, hospital).weights)
        for index in range(images):
            kind = int(np.searchsorted(edges, (index + 0.5) / images))
            yield _Plan(seed, split, hospital, index, LABELS[min(kind, len(LABELS) - 1)])


def _write_manifest(path: Path, plans: list[_Plan]) -> Path:
    text = io.StringIO()
    lines = csv.writer(text, lineterminator="\n")
    lines.writerow(COLUMNS)
    for plan in sorted(plans, key=lambda plan: plan.file):
        lines.writerow((plan.file, plan.label, plan.split, hospital_name(plan.hospital)))
    with atomic_write(path) as file:
        file.write(text.getvalue().encode())
    return path


@contextmanager
def _mapper(processes: int) -> Iterator[Callable[..., Iterator[None]]]:
    if processes < 2:
        yield map
        return
    # Forked processes would inherit locks of torch and gRPC that other threads may hold.
    with ProcessPoolExecutor(processes, mp_context=multiprocessing.get_context("spawn")) as pool:
        yield lambda function, *arguments: pool.map(function, *arguments, chunksize=16)


def _draw(plan: _Plan, output: Path, size: int) -> None:
    rng = np.random.default_rng([plan.seed, SEEDS[plan.split], plan.hospital, plan.index])
    look = hospital_look(plan.seed, plan.hospital)
    image = photograph(draw_lesion(plan.label, look, rng, size), look, rng)
    image.save(output / plan.file, "JPEG", quality=look.quality)


@lru_cache(maxsize=1024)
def hospital_look(seed: int, hospital: int) -> Look:
    """The look of a hospital. Hospitals are spread evenly over all possible looks, so that even two of them differ."""
    offset = np.random.default_rng([seed, 7919]).random(10)
    steps = np.sqrt([2, 3, 5, 7, 11, 13, 19, 23, 29, 31])  # a Kronecker sequence, which fills a cube evenly
    tone, warm, green, light, contrast, vignette, blur, noise, quality, zoom = (
        (offset + hospital * steps) % 1.0
    ).tolist()
    rng = np.random.default_rng([seed, 7919, hospital])
    weights = np.exp(0.25 * rng.standard_normal(len(LABELS)))
    if hospital == CLINIC:
        weights = np.array([12, 17, 17, 42, 12])
    return Look(
        tone=0.2 + 0.2 * tone,
        gains=(1 + 0.06 * (warm - 0.5), 1 + 0.03 * (green - 0.5), 1 - 0.08 * (warm - 0.5)),
        light=0.93 + 0.14 * light,
        contrast=0.92 + 0.16 * contrast,
        vignette=0.25 * vignette,
        blur=0.9 * blur**2,
        noise=0.005 + 0.025 * noise,
        quality=int(45 + 50 * quality),
        zoom=0.43 + 0.16 * zoom,
        hairs=float(8 * rng.random() ** 1.5),
        ruler=float(rng.random() ** 2),
        weights=tuple((weights / weights.sum()).tolist()),
    )
