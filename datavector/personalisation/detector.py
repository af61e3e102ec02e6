"""A personalised model's out-of-distribution detector, which is fitted on the hospital's own images.

A release's detector must accept every hospital's scanners, and so lets many foreign images pass too. This one stays in
the hospital, so it needs neither that margin nor noise. bench/README.md has the error rates.
"""

from collections import Counter
from collections.abc import Sequence
from enum import StrEnum

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import ImageRecord
from datavector.release.graph.ood import OodDetector, OodOptions

MIN_IMAGES = 100
MIN_PATIENTS = 30
MAX_IMAGES = 400
MARGIN = 1.1


class DetectorSource(StrEnum):
    """That a personalised model has a local detector, or why it has none, in the report's words."""

    LOCAL = "fitted on this hospital's images"
    FEW_IMAGES = f"this hospital lacks {MIN_IMAGES} images of {MIN_PATIENTS} patients to fit one on"
    FAILED = "one fitted on this hospital's images fails the self-test"
    ABSTAINS_TOO_OFTEN = "one fitted here refuses too many test patients, in all or of one class"


def local_options(base: BaseModelFolder) -> OodOptions:
    options = OodOptions.for_base(base, MAX_IMAGES)
    return options._replace(margin=min(options.margin, MARGIN), mean_noise=0)


def choose_images(records: Sequence[ImageRecord]) -> list[int]:
    """Choose up to MAX_IMAGES of the records' images, by index; none if there are too few.

    They are of as many patients as possible, and of each class in turn, so that a rare disease causes no abstention.
    """
    owners = [record for record in records for _ in record.image_refs]
    if len(owners) < MIN_IMAGES or len({record.patient for record in records}) < MIN_PATIENTS:
        return []
    counts = Counter[object]()
    ranks = {}
    for index in np.random.default_rng(0).permutation(len(owners)).tolist():
        record = owners[index]
        patient = record.patient
        counts[patient] += 1
        counts[record.labels, counts[patient]] += 1
        ranks[index] = counts[patient], counts[record.labels, counts[patient]]
    return sorted(sorted(ranks, key=ranks.__getitem__)[:MAX_IMAGES])


def cross_fitted_distances(
    features: FloatArray, patients: NDArray[np.int64], chosen: Sequence[int], options: OodOptions, folds: int = 10
) -> FloatArray:
    """Return each image's distance under a detector that is fitted on the `chosen` images of other patients."""
    distances = np.full(len(features), np.inf, dtype=np.float32)
    for fold in range(folds):
        is_held = patients % folds == fold
        others = [index for index in chosen if not is_held[index]]
        if detector := OodDetector.fit(features[others], options, patients=patients[others]):
            distances[is_held] = detector.distances(features[is_held])
    return distances
