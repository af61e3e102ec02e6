"""Checks whether the hospitals have enough images for a *final head*.

A final head is a classification layer that is fitted on the feature statistics that hospitals upload.
"""

from __future__ import annotations

from collections.abc import Collection

from datavector.artifacts.base_model import BaseModelFolder
from datavector.head.linear import one_vs_rest_classes
from datavector.head.nested_statistics import IMAGES_PER_SQUARED_DIMENSION, allowed_dimensions
from datavector.labels import Classes

MIN_HOSPITALS_FOR_HEAD = 2  # a head is never fitted on the feature statistics of a single hospital


def degrees_of_freedom(classes: Classes) -> int:
    """Return how many feature dimensions a head needs to separate all classes: k - 1 per softmax of k classes."""
    return len(classes) // 2 if classes.is_multilabel else len(classes) - 1


def missing_statistics_reason(base: BaseModelFolder, image_counts: Collection[int]) -> str:
    """Explain why the hospitals are too small to be asked for feature statistics; return "" if they are large enough.

    For privacy, a hospital with few images may send statistics of only a few feature dimensions. At least one hospital
    must be allowed enough dimensions to separate all classes. That requirement is dropped if the base model has a
    reference set (the aggregator's own labelled images).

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
