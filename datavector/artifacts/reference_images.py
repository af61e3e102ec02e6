"""The aggregation site's labelled images: `reference.npz` beside the base model, which is never sent.

Most of these images taught the base model, and each merged model's first head is solved from them. The others are
held out: they measure a merged model before any hospital has seen it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import REFERENCE, BaseModel
from datavector.errors import BaseModelError
from datavector.labels import known_labels
from datavector.utils.fs import atomic_write

FEWEST_IMAGES = 20  # with fewer, no base model is taught
MOST_KEPT = 1024  # no more are kept: they are enough for a head, and each merge runs the network on all
MOST_OF_CASES = 4096  # the same where labels are of cases, which have many images each
RARE = 10  # images of each class that are kept before any others, both of those that teach and of those held out


@dataclass(frozen=True, eq=False)
class Reference:
    """Decoded images.

    Attributes:
        images: uint8, shape (images, size, size, 3), RGB.
        labels: as `datavector.labels.Labels`.
        held_out: bool, shape (images,): True for images by which nothing was taught or chosen.
        sizes: int64, the number of images of each case; then `labels` and `held_out` have a row for each case. Empty if
            each image has its own label.
    """

    images: NDArray[np.uint8]
    labels: NDArray[np.int64]
    held_out: NDArray[np.bool_]
    sizes: NDArray[np.int64] = field(default_factory=lambda: np.empty(0, dtype=np.int64))

    def choose(self, chosen: NDArray[np.int64]) -> Reference:
        """Some of the images, or cases, by their numbers, which rise."""
        if not len(self.sizes):
            return Reference(self.images[chosen], self.labels[chosen], self.held_out[chosen])
        images = self.images[np.isin(np.repeat(np.arange(len(self.sizes)), self.sizes), chosen)]
        return Reference(images, self.labels[chosen], self.held_out[chosen], self.sizes[chosen])


def save_reference(path: Path, reference: Reference) -> None:
    """Writes the images beside the base model in the folder `path`. If there are too many, some are drawn."""
    drawn = np.random.default_rng(0).permutation(len(reference.labels))
    images, labels = known_labels(reference.labels[drawn])
    kinds = 2 * labels + reference.held_out[drawn][images]
    place = np.full(len(drawn), len(drawn))  # the first one among the images of its kinds
    for kind in np.unique(kinds):
        own = images[kinds == kind]
        place[own] = np.minimum(place[own], np.arange(len(own)))
    ordered = drawn[np.argsort(np.minimum(place, RARE), kind="stable")]
    if len(reference.sizes):
        ordered = ordered[reference.sizes[ordered].cumsum() <= MOST_OF_CASES]
    kept = reference.choose(np.sort(ordered[:MOST_KEPT]))
    with atomic_write(path / REFERENCE, mode=0o600) as file:
        np.savez(file, **{name: values for name, values in vars(kept).items() if name != "sizes" or len(values)})


def load_reference(base: BaseModel) -> Reference | None:
    """The images beside a base model; None if no images taught it."""
    if not base.taught:
        return None
    try:
        with np.load(base.path / REFERENCE, allow_pickle=False) as file:
            return Reference(**file)
    except (OSError, ValueError, TypeError, EOFError, BadZipFile) as error:
        raise BaseModelError(
            f"{base.path / REFERENCE} cannot be read ({error})",
            remedy="import the base model again, from the folder that `datavector base create` wrote",
        ) from error
