"""Checks whether the largest hospital has enough images for the model to get a *final head*.

A final head is a classification layer that is fitted on statistics of the features of the hospitals' images.
"""

from __future__ import annotations

from collections.abc import Collection

from datavector.artifacts.base_model import BaseModelFolder
from datavector.head.linear import one_vs_rest_classes
from datavector.head.nested_statistics import IMAGES_PER_SQUARED_DIMENSION, allowed_dimensions
from datavector.labels import Classes

MIN_HOSPITALS_FOR_HEAD = 2  # a head is never fitted on the feature statistics of a single hospital


def degrees_of_freedom(classes: Classes) -> int:
    """Return how many feature dimensions a linear classifier needs to separate all classes.

    That is k - 1 for k exclusive classes. A multi-label task needs one dimension per label, and `classes` has two
    entries per label, such as "no effusion" and "effusion".
    """
    return len(classes) // 2 if classes.is_multilabel else len(classes) - 1


def missing_statistics_reason(base: BaseModelFolder, image_counts: Collection[int]) -> str:
    """Return a message if even the largest hospital has too few images for a final head; otherwise return "".

    The head is fitted on statistics of image features. For privacy, the fewer images a hospital has, the fewer feature
    dimensions its statistics may cover. The largest hospital must be allowed enough dimensions to separate all classes.
    This is not required if the aggregator has labelled images of its own (`base.reference_summary`).

    Args:
        image_counts: The number of training images at each hospital.
    """
    dimensions = degrees_of_freedom(one_vs_rest_classes(base.classes))
    largest = max(image_counts, default=0)
    if base.reference_summary or not largest or allowed_dimensions(largest) >= dimensions:
        return ""
    return (
        f"its head stays provisional: without a reference set, a final head needs a hospital with "
        f"{IMAGES_PER_SQUARED_DIMENSION * dimensions**2} training {base.classes.unit}s, and the largest has {largest}"
    )
