"""The reference set (the aggregator's labelled images), embedded by a merged backbone.

Tests: tests/aggregator/pipeline/test_head_refit.py, tests/aggregator/pipeline/test_harmful_vectors.py.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import REFERENCE_ACTIVATIONS_FILE, BaseModelFolder
from datavector.artifacts.reference_images import ReferenceImages, load_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.training_recipe import Recipe
from datavector.evaluation.classification import balanced_accuracy
from datavector.evaluation.patient_counts import EvaluationResults, evaluate_logits
from datavector.head.case_pooling import pool_logits
from datavector.head.linear import LinearHead, features_by_label, fit_bias_offsets, one_vs_rest_labels
from datavector.head.ridge import FeatureStatistics, compute_row_statistics
from datavector.labels import Classes, Labels
from datavector.release.graph.onnx_graph import BackboneInput, embed, extract_features
from datavector.utils.fs import atomic_write


@dataclass(frozen=True, eq=False)
class ReferenceSplit:
    """The features and labels of some reference samples. A sample is an image or a case.

    A case is a set of images with one label, such as a study. Its images are consecutive rows of `features`.

    Attributes:
        features: The head's input for each image, shape (images, features).
        labels: The labels of each sample.
        case_sizes: The number of images in each case; empty if the samples are images.
        classes: The base model's classes.
    """

    features: FloatArray
    labels: Labels
    case_sizes: NDArray[np.int64]
    classes: Classes

    @classmethod
    def embed(cls, base: BaseModelFolder, weights: Path, reference: ReferenceImages) -> ReferenceSplit:
        """Run a backbone on reference images. If the base model caches activations, these must be all of them."""
        features = extract_features(base, weights, _backbone_inputs(base, reference))
        return cls(features, reference.labels, reference.sizes, base.classes)

    def subset(self, mask: NDArray[np.bool_]) -> ReferenceSplit:
        """Return the samples that `mask` selects."""
        if not len(self.case_sizes):
            return ReferenceSplit(self.features[mask], self.labels[mask], self.case_sizes, self.classes)
        features = self.features[np.repeat(mask, self.case_sizes)]
        return ReferenceSplit(features, self.labels[mask], self.case_sizes[mask], self.classes)

    def evaluate(self, head: LinearHead) -> EvaluationResults:
        """Return the evaluation results of a head on these samples."""
        return evaluate_logits(self.labels, self._sample_logits(head))

    def balanced_accuracy(self, head: LinearHead) -> float:
        return balanced_accuracy(self.evaluate(head).confusion)

    def calibrate_bias(self, head: LinearHead) -> LinearHead:
        """Shift a case-level head's biases, so that pooling over images favours no class."""
        return head.with_bias_offsets(
            fit_bias_offsets(self._sample_logits(head), self.labels, self.classes.softmax_size)
        )

    def labelled_features(
        self, head: LinearHead, projection: FloatArray | None = None
    ) -> tuple[FloatArray, NDArray[np.int64]]:
        """Return the rows of the head's regression: one feature vector and one class index per known label.

        A multi-label sample yields a row for each finding that is labelled as present or absent.

        Args:
            head: Its logits decide how the images of a case are pooled.
            projection: Applied to the features, shape (dimensions, features).
        """
        features = self.features if projection is None else self.features @ projection.T
        labels = one_vs_rest_labels(self.labels, self.classes)
        return features_by_label(features, labels, self.case_sizes.tolist(), head.logits(self.features), self.classes)

    def feature_statistics(self, head: LinearHead, projection: FloatArray | None = None) -> FeatureStatistics:
        """Return the per-class sums and the second moment of `labelled_features`."""
        features, labels = self.labelled_features(head, projection)
        return compute_row_statistics(features, labels, len(head.bias))

    def _sample_logits(self, head: LinearHead) -> FloatArray:
        return pool_logits(
            head.logits(self.features), self.case_sizes.tolist(), is_multilabel=self.classes.is_multilabel
        )


class ReferenceSet(NamedTuple):
    """The whole reference set, and its training and held-out splits."""

    full: ReferenceSplit
    train: ReferenceSplit
    held_out: ReferenceSplit

    @classmethod
    def load(cls, base: BaseModelFolder, weights: Path) -> ReferenceSet | None:
        """Embed the base model's reference images with merged `weights`. Return None if there are none."""
        reference = load_reference(base)
        if reference is None:
            return None
        full = ReferenceSplit.embed(base, weights, reference)
        return cls(full, full.subset(~reference.held_out), full.subset(reference.held_out))

    def for_screening(self, recipe: Recipe) -> ReferenceSplit:
        """Return the samples on which models are compared to find harmful vectors.

        With full fine-tuning these are only the held-out ones. The base model has memorised the others, so on them it
        would seem far better than any honest merged model.
        """
        return self.held_out if recipe.rules.is_full_fine_tuning else self.full


def embed_for_screening(base: BaseModelFolder, weights: Path) -> ReferenceSplit:
    """Embed only the samples of `ReferenceSet.for_screening`. There must be a reference set."""
    reference = load_reference(base)
    assert reference  # noqa: S101
    if base.recipe.rules.is_full_fine_tuning:
        reference = reference.subset(np.flatnonzero(reference.held_out))
    return ReferenceSplit.embed(base, weights, reference)


def _backbone_inputs(base: BaseModelFolder, reference: ReferenceImages) -> BackboneInput:
    """Return the input of the trainable layers: the images, or the frozen layers' output, which is cached on disk."""
    if not base.caches_activations:
        return reference.images
    cache_path = base.path / REFERENCE_ACTIVATIONS_FILE
    try:
        activations: BackboneInput = np.load(cache_path, allow_pickle=False)
        if len(activations) == len(reference.images):
            return activations
    except (OSError, ValueError, EOFError):  # the cache is missing or damaged
        pass
    activations = embed(base, reference.images)
    with atomic_write(cache_path, mode=0o600) as output:
        np.save(output, activations)
    return activations
