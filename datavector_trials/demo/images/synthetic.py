"""Generate a synthetic data set: skin lesions of five classes, as several hospitals would photograph them.

Classes differ in what dermatologists look for, such as colours, border, streaks and vessels (Argenziano et al., J Am
Acad Dermatol 2003; 48: 679-693), but they overlap, so no model can classify every image correctly. Hospitals differ in
their patients and cameras. A model trained on these images knows nothing about real skin.
"""

import csv
import io
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from itertools import repeat
from pathlib import Path
from typing import Final

import numpy as np

from datavector.utils.console import ProgressCallback
from datavector.utils.fs import atomic_write, translate_disk_full
from datavector_trials.demo.images.lesions import LABELS, Look, draw_lesion, photograph

HOSPITALS: Final = ("north", "south", "east", "west")
SPLIT_SEEDS: Final = {"train": 0, "test": 2}  # each split has its own random stream
SCREENING_CLINIC: Final = 3  # west, where most patients have a nevus; the other hospitals see referred patients
COLUMNS: Final = ("file", "label", "split", "hospital", "patient")
DEFAULT_SIZE_PIXELS: Final = 160


@dataclass(frozen=True)
class ImageGroup:
    """The images of one hospital in one split.

    Attributes:
        hospital: the hospital's number, which determines its name and its `Look`.
        class_shares: the share of each of LABELS among the images.
    """

    split: str
    hospital: int
    num_images: int
    class_shares: Sequence[float]


def equal_shares(labels: Collection[str]) -> list[float]:
    """Return class shares that are equal for `labels`, and 0 for the other classes."""
    return [1 / len(labels) if label in labels else 0 for label in LABELS]


def hospital_name(number: int) -> str:
    """Return north, south, east, west, hospital-5, hospital-6 and so on, for numbers from 0."""
    return HOSPITALS[number] if number < len(HOSPITALS) else f"hospital-{number + 1}"


def generate_groups(
    output: Path,
    groups: Sequence[ImageGroup],
    *,
    seed: int,
    size: int = DEFAULT_SIZE_PIXELS,
    threads: int = 1,
    progress: ProgressCallback | None = None,
) -> Path:
    """Write JPEG images into `output/<split>/<label>/`, and list them in `output/manifest.csv`, which is returned.

    The same arguments always give the same files, with the same versions of NumPy and Pillow.

    Args:
        threads: the number of worker threads.
        progress: called with the number of finished images and their total.
    """
    plans = [plan for group in groups for plan in _plan_images(group, seed)]
    with translate_disk_full(output):
        for split, label in {(plan.split, plan.label) for plan in plans}:
            (output / split / label).mkdir(parents=True, exist_ok=True)
        with _parallel_map(threads) as parallel_map:
            for finished, _ in enumerate(parallel_map(_write_image, plans, repeat(output), repeat(size)), start=1):
                if progress:
                    progress(finished, len(plans))
    return _write_manifest(output / "manifest.csv", plans)


@dataclass(frozen=True)
class _Plan:
    """The values that determine one image."""

    seed: int
    split: str
    hospital: int
    index: int
    label: str

    @property
    def file(self) -> str:
        return f"{self.split}/{self.label}/{hospital_name(self.hospital)}-{self.index:05}.jpg"


def _plan_images(group: ImageGroup, seed: int) -> Iterator[_Plan]:
    cumulative_shares = np.cumsum(group.class_shares)
    for index in range(group.num_images):
        class_index = int(np.searchsorted(cumulative_shares, (index + 0.5) / group.num_images))
        yield _Plan(seed, group.split, group.hospital, index, LABELS[min(class_index, len(LABELS) - 1)])


def _write_manifest(path: Path, plans: list[_Plan]) -> Path:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(COLUMNS)
    for plan in sorted(plans, key=lambda plan: plan.file):
        hospital = hospital_name(plan.hospital)
        writer.writerow((plan.file, plan.label, plan.split, hospital, f"{hospital}-{plan.split}-{plan.index}"))
    with atomic_write(path) as file:
        file.write(text.getvalue().encode())
    return path


@contextmanager
def _parallel_map(threads: int) -> Iterator[Callable[..., Iterator[None]]]:
    if threads < 2:
        yield map
        return
    with ThreadPoolExecutor(threads) as pool:
        yield pool.map


def _write_image(plan: _Plan, output: Path, size: int) -> None:
    rng = np.random.default_rng([plan.seed, SPLIT_SEEDS[plan.split], plan.hospital, plan.index])
    look = hospital_look(plan.seed, plan.hospital)
    image = photograph(draw_lesion(plan.label, look, rng, size), look, rng)
    image.save(output / plan.file, "JPEG", quality=look.quality)


@lru_cache(maxsize=1024)
def hospital_look(seed: int, hospital: int) -> Look:
    """Return a hospital's look. Hospitals are spread evenly over all possible looks, so that any two differ."""
    offset = np.random.default_rng([seed, 7919]).random(10)
    steps = np.sqrt([2, 3, 5, 7, 11, 13, 19, 23, 29, 31])  # a Kronecker sequence, which fills a cube evenly
    tone, warm, green, light, contrast, vignette, blur, noise, quality, zoom = (
        (offset + hospital * steps) % 1.0
    ).tolist()
    rng = np.random.default_rng([seed, 7919, hospital])
    weights = np.exp(0.25 * rng.standard_normal(len(LABELS)))
    if hospital == SCREENING_CLINIC:
        weights = np.array([12.0, 17.0, 17.0, 42.0, 12.0])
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
