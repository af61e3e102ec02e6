"""The reference set: the aggregator's labelled images, stored in `reference.npz` and never sent to hospitals.

Its training split fits the shared head, and adapts it for each release. Its held-out split evaluates a merged model
before any hospital receives that model.
"""

from dataclasses import dataclass, field
from pathlib import Path
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import REFERENCE_FILE, BaseModelFolder
from datavector.errors import BaseModelError
from datavector.labels import known_labels
from datavector.utils.fs import atomic_write

MIN_REFERENCE_IMAGES = 20  # needed to warm-start a base model
MAX_REFERENCE_SAMPLES = 1024  # enough to fit a head; every merge runs inference on all of them
MAX_CASE_IMAGES = 4096  # in total, if samples are cases with many images each
MIN_SAMPLES_PER_STRATUM = 10  # subsampling first keeps this many samples of each class in each split


@dataclass(frozen=True, eq=False)
class ReferenceImages:
    """The decoded images of a reference set. A sample is an image or, with case-level labels, a case.

    The field names are the keys of `reference.npz`. Do not rename them.

    Attributes:
        images: uint8 RGB, shape (images, size, size, 3). The images of a case are consecutive.
        labels: class indices, shape (samples,); for multi-label data one column per finding.
        held_out: shape (samples,); True for samples that were used neither for training nor for model selection.
        sizes: number of images in each case, shape (samples,); empty if each image has its own label.
        patients: a number for each sample's patient, shape (samples,). By default, all differ.
    """

    images: NDArray[np.uint8]
    labels: NDArray[np.int64]
    held_out: NDArray[np.bool_]
    sizes: NDArray[np.int64] = field(default_factory=lambda: np.empty(0, dtype=np.int64))
    patients: NDArray[np.int64] = field(default_factory=lambda: np.empty(0, dtype=np.int64))

    def __post_init__(self) -> None:
        if not len(self.patients):
            object.__setattr__(self, "patients", np.arange(len(self.labels)))

    def subset(self, indices: NDArray[np.int64]) -> ReferenceImages:
        """Return the samples with these indices, which must be in ascending order."""
        images, sizes = self.images, self.sizes
        if len(sizes):
            case_of_image = np.repeat(np.arange(len(sizes)), sizes)
            images, sizes = images[np.isin(case_of_image, indices)], sizes[indices]
        else:
            images = images[indices]
        return ReferenceImages(images, self.labels[indices], self.held_out[indices], sizes, self.patients[indices])


def save_reference(path: Path, reference: ReferenceImages) -> None:
    """Write the reference set into the base model's folder `path`, subsampled if it is too large."""
    subsample = reference.subset(_subsample_indices(reference))
    with atomic_write(path / REFERENCE_FILE, mode=0o600) as file:
        np.savez(file, **vars(subsample))


def _subsample_indices(reference: ReferenceImages) -> NDArray[np.int64]:
    """Draw the samples to keep, so that rare classes survive. A stratum is one class in one of the two splits."""
    shuffled = np.random.default_rng(0).permutation(len(reference.labels))
    positions, labels = known_labels(reference.labels[shuffled])
    strata = 2 * labels + reference.held_out[shuffled][positions].astype(np.int64)
    # Each sample's rank within its stratum. A multi-label sample is in several strata, and gets its lowest rank.
    ranks = np.full(len(shuffled), len(shuffled))
    for stratum in np.unique(strata):
        members = positions[strata == stratum]
        ranks[members] = np.minimum(ranks[members], np.arange(len(members)))
    by_priority = shuffled[np.argsort(np.minimum(ranks, MIN_SAMPLES_PER_STRATUM), kind="stable")]
    if len(reference.sizes):
        by_priority = by_priority[reference.sizes[by_priority].cumsum() <= MAX_CASE_IMAGES]
    return np.asarray(np.sort(by_priority[:MAX_REFERENCE_SAMPLES]))


def load_reference(base: BaseModelFolder) -> ReferenceImages | None:
    """Read a base model's reference set; return None if it was created without one."""
    if not base.reference_summary:
        return None
    try:
        with np.load(base.path / REFERENCE_FILE, allow_pickle=False) as file:
            return ReferenceImages(**file)
    except (OSError, ValueError, TypeError, EOFError, BadZipFile) as error:
        raise BaseModelError(
            f"{base.path / REFERENCE_FILE} cannot be read ({error})",
            remedy="import the base model again, from the folder that `datavector base create` wrote",
        ) from error
