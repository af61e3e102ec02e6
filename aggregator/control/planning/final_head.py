"""Whether a consortium is large enough for a final head, which is fitted on hospitals' feature statistics."""

from __future__ import annotations

from collections.abc import Collection

from datavector.artifacts.base_model import BaseModelFolder
from datavector.head.linear import one_vs_rest_classes
from datavector.head.nested_statistics import IMAGES_PER_SQUARED_DIMENSION, allowed_dimensions
from datavector.labels import Classes

MIN_HOSPITALS_FOR_HEAD = 2  # a head is never fitted on the feature statistics of a single hospital


def degrees_of_freedom(classes: Classes) -> int:
    """Return the fewest dimensions that can separate all classes: k - 1 for each softmax over k classes."""
    return len(classes) // 2 if classes.is_multilabel else len(classes) - 1


def missing_statistics_reason(base: BaseModelFolder, image_counts: Collection[int]) -> str:
    """Say why hospitals with these numbers of training images are not asked for statistics; empty if they are."""
    dimensions = degrees_of_freedom(one_vs_rest_classes(base.classes))
    largest = max(image_counts, default=0)
    if base.reference_summary or not largest or allowed_dimensions(largest) >= dimensions:
        return ""
    return (
        f"its head stays provisional: without a reference set, a final head needs a hospital with "
        f"{IMAGES_PER_SQUARED_DIMENSION * dimensions**2} training {base.classes.unit}s, and the largest has {largest}"
    )
