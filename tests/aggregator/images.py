"""Images of two classes that colours tell apart, and what a hospital that comes by makes of them: without torch."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.reference_images import Reference
from datavector.artifacts.safetensors_io import FloatArray, TensorFile
from datavector.evaluation.patient_counts import Counts, Trial, count_answers
from datavector.head.ridge import FeatureSums, sum_features
from datavector.release.onnx_graph import ask_graph

COLOURS = np.array([[110, 120, 160], [150, 120, 110]])  # of the classes a and b

Images = NDArray[np.uint8]
Labels = NDArray[np.int64]


def draw(count: int, seed: int, *, shift: float = 0) -> tuple[Images, Labels]:
    """As many images of each class; `shift` makes them brighter."""
    random = np.random.default_rng(seed)
    labels = np.arange(2 * count) % 2
    colours = COLOURS[labels] + random.normal(scale=25, size=(len(labels), 3)) + shift
    noise = random.normal(scale=5, size=(len(labels), 8, 8, 3))
    return (colours[:, None, None] + noise).clip(0, 255).astype(np.uint8), labels


def reference(count: int = 40, *, shift: float = 0) -> Reference:
    """Images of the aggregation site, of which every fifth is held out."""
    images, labels = draw(count, 1, shift=shift)
    return Reference(images, labels, np.arange(len(labels)) % 5 == 0)


def look(
    base: BaseModel, weights: Path, directions: FloatArray, images: Images, labels: Labels
) -> tuple[Counts, FeatureSums]:
    """What a hospital finds that looks at merged weights: counts of these images, and sums in the directions."""
    features = ask_graph(base, weights, images)
    with TensorFile(weights, base.layout) as file:
        logits = features @ file.read("head.weight").T + file.read("head.bias")
    return count_answers(labels, logits), sum_features(features @ directions.T, labels, 2)


def come_by(
    store: Store, base: BaseModel, version: ModelVersion, *hospitals: str, liar: str = "", classes: int = 2
) -> None:
    """Leaves in a store what hospitals find with images of their own.

    Args:
        liar: one of them, whose labels are swapped.
        classes: of which they have images.
    """
    directions = store.directions(version.spec.body)
    assert directions is not None
    for number, name in enumerate(hospitals, start=10):
        images, labels = draw(50, number)
        chosen = labels < classes
        given = 1 - labels if name == liar else labels
        counts, sums = look(base, store.weights(version.name), directions, images[chosen], given[chosen])
        store.save_trial(version.name, name, Trial(counts))
        store.save_sums(version.spec.body, name, sums)
