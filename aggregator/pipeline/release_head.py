"""The head of a release: the shared head, adapted to the reference set.

A merge moves the features, and without this fit the top class is often wrong. Hospitals never train from the adapted
head, because vectors add up only if they serve the same classifier.

Called by `VersionBuilder.adapt_head`, after the merge. Next, the job writes the release.
"""

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from aggregator.pipeline.untrained_classes import suppress
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.reference_images import ReferenceImages, load_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.weights_files import replace_tensors
from datavector.evaluation.patient_counts import EvaluationResults, evaluate_logits
from datavector.head.adaptation import adapt_head
from datavector.head.linear import LinearHead
from datavector.labels import count_labels, has_competing_classes
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.schema import HeadOrigin
from datavector.utils.fs import atomic_write


@dataclass(frozen=True, eq=False)
class ReleaseHead:
    """A release's head, and what its fit has computed. Without a reference set, that is nothing.

    Attributes:
        held_out_results: On the part of the reference set that no head is fitted on.
        reference_features: The head's inputs for the whole reference set, shape (images, features).
    """

    head: LinearHead
    origin: HeadOrigin
    held_out_results: EvaluationResults | None = None
    reference_features: FloatArray | None = None

    @classmethod
    def fit(cls, base: BaseModelFolder, merged: Path, untrained: Sequence[str] = ()) -> ReleaseHead:
        """Adapt the head of merged weights. It never predicts the classes or findings `untrained`."""
        with base.open_weights(merged) as file:
            shared = LinearHead.read(file, base)
        origin: HeadOrigin = {"kind": "merged", "images": 0}
        reference = load_reference(base)
        if reference is None:
            return cls(suppress(shared, untrained), origin)

        features = extract_features(base, merged, reference.images)
        is_image_held_out = np.repeat(reference.held_out, reference.sizes if len(reference.sizes) else 1)
        train = reference.subset(np.flatnonzero(~reference.held_out))
        head = adapt_head(shared, features[~is_image_held_out], train.labels, train.sizes.tolist())
        if has_competing_classes(count_labels(train.labels, len(base.classes)), base.classes.softmax_size).any():
            origin = {"kind": "site", "images": len(train.labels)}

        head = suppress(head, untrained)
        held_out = reference.subset(np.flatnonzero(reference.held_out))
        logits = head.sample_logits(features[is_image_held_out], held_out.sizes.tolist())
        return cls(head, origin, evaluate_logits(held_out.labels, logits), features)


def write_release_weights(
    base: BaseModelFolder, merged: Path, output: Path, untrained: Sequence[str] = ()
) -> ReleaseHead:
    """Write a copy of merged weights that has the head of `ReleaseHead.fit`."""
    adapted = ReleaseHead.fit(base, merged, untrained)
    with merged.open("rb") as source, atomic_write(output) as file:
        shutil.copyfileobj(source, file)
    replace_tensors(output, base, adapted.head.tensors(base))
    return adapted


def score_reference(base: BaseModelFolder, weights: Path, samples: ReferenceImages) -> FloatArray:
    """Return the logits of a model for reference samples, shape (samples, classes)."""
    with base.open_weights(weights) as file:
        head = LinearHead.read(file, base)
    return head.sample_logits(extract_features(base, weights, samples.images), samples.sizes.tolist())


def evaluate_held_out(base: BaseModelFolder, weights: Path) -> EvaluationResults:
    """Evaluate a model, with the head that it has, on the held-out part of the reference set. There must be one."""
    reference = load_reference(base)
    assert reference  # noqa: S101
    held_out = reference.subset(np.flatnonzero(reference.held_out))
    return evaluate_logits(held_out.labels, score_reference(base, weights, held_out))
