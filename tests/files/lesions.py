"""Synthetic skin lesions of several hospitals, drawn as the demo draws them."""

from pathlib import Path

from datavector.errors import UsageError
from datavector.utils.console import ProgressCallback
from datavector_trials.demo.images.synthetic import DEFAULT_SIZE_PIXELS, ImageGroup, generate_groups, hospital_look


def synthesise(
    output: Path,
    *,
    hospitals: int = 4,
    images: int = 120,
    test_images: int = 100,
    seed: int = 0,
    size: int = DEFAULT_SIZE_PIXELS,
    threads: int = 1,
    progress: ProgressCallback | None = None,
) -> Path:
    """Generate a data set in which every hospital has all classes, in the shares of its `Look`. Returns the manifest.

    Args:
        images, test_images: the number of training and test images per hospital.
        size: side of the square images in pixels, at least 32.
    """
    if hospitals < 1 or images < 1 or size < 32 or test_images < 0:
        raise UsageError(
            f"{images} images of {size} pixels for each of {hospitals} hospitals cannot be drawn",
            remedy="ask for at least one hospital, one image and 32 pixels",
        )
    groups = [
        ImageGroup(split, hospital, num_images, hospital_look(seed, hospital).weights)
        for split, num_images in (("train", images), ("test", test_images))
        for hospital in range(hospitals)
    ]
    return generate_groups(output, groups, seed=seed, size=size, threads=threads, progress=progress)
