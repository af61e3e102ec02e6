"""The labelled images of the aggregation site, as a merged network sees them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import SEEN, BaseModel
from datavector.artifacts.reference_images import Reference, load_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.case_pooling import join_logits
from datavector.evaluation.classification import balanced_accuracy
from datavector.evaluation.patient_counts import Counts, count_answers
from datavector.head.linear import Layer, features_by_label, labels_apart, level
from datavector.head.ridge import FeatureSums, sum_values
from datavector.labels import Classes, Labels
from datavector.release.onnx_graph import Seen, ask_graph, embed
from datavector.utils.fs import atomic_write


@dataclass(frozen=True, eq=False)
class SiteImages:
    """Labelled images of the site.

    Attributes:
        features: what the last layer takes for each, shape (images, features).
        labels, sizes: as in `Reference`.
        classes: the base model's.
    """

    features: FloatArray
    labels: Labels
    sizes: NDArray[np.int64]
    classes: Classes

    def part(self, chosen: NDArray[np.bool_]) -> SiteImages:
        """Some of the images, or cases."""
        if not len(self.sizes):
            return SiteImages(self.features[chosen], self.labels[chosen], self.sizes, self.classes)
        features = self.features[np.repeat(chosen, self.sizes)]
        return SiteImages(features, self.labels[chosen], self.sizes[chosen], self.classes)

    def answers(self, layer: Layer) -> Counts:
        """The counted answers of a last layer."""
        return count_answers(self.labels, self._logits(layer))

    def reached(self, layer: Layer) -> float:
        """The balanced accuracy of a last layer."""
        return balanced_accuracy(self.answers(layer).confusion)

    def level(self, layer: Layer) -> Layer:
        """The layer as `datavector.head.linear.level` corrects it for cases."""
        return layer.shifted(level(self._logits(layer), self.labels, self.classes.softmax_size))

    def by_label(self, layer: Layer, directions: FloatArray | None = None) -> tuple[FloatArray, NDArray[np.int64]]:
        """The features for each known label, in some directions, and its class."""
        features = self.features if directions is None else self.features @ directions.T
        labels = labels_apart(self.labels, self.classes)
        return features_by_label(features, labels, self.sizes.tolist(), layer.logits(self.features), self.classes)

    def sum(self, layer: Layer, directions: FloatArray | None = None) -> FeatureSums:
        """The sums of the features for each class."""
        return sum_values(*self.by_label(layer, directions), len(layer.bias))

    def _logits(self, layer: Layer) -> FloatArray:
        return join_logits(layer.logits(self.features), self.sizes.tolist(), several=self.classes.is_multilabel)


class Site(NamedTuple):
    """All images, those that teach, and those that only measure."""

    every: SiteImages
    teaching: SiteImages
    held_out: SiteImages

    @classmethod
    def find(cls, base: BaseModel, weights: Path) -> Site | None:
        """The images, as the network with these weights sees them; None if the site has none."""
        if (reference := load_reference(base)) is None:
            return None
        features = ask_graph(base, weights, _seen(base, reference))
        every = SiteImages(features, reference.labels, reference.sizes, base.classes)
        return cls(every, every.part(~reference.held_out), every.part(reference.held_out))


def _seen(base: BaseModel, reference: Reference) -> Seen:
    """The site's images after the layers that are never trained. The result is kept beside them for the next merge."""
    file = base.path / SEEN
    if not base.caches_tokens:
        return reference.images
    try:
        found: Seen = np.load(file, allow_pickle=False)
        if len(found) == len(reference.images):
            return found
    except (OSError, ValueError, EOFError):  # absent, or damaged
        pass
    found = embed(base, reference.images)
    with atomic_write(file, mode=0o600) as output:
        np.save(output, found)
    return found
