"""Synthetic images of two classes that differ in colour, and simulated evaluations. Needs no torch."""

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.reference_images import ReferenceImages, load_reference
from datavector.evaluation.patient_counts import EvaluationResults, PatientEvaluation, evaluate_logits
from datavector.head.linear import LinearHead
from datavector.head.shared import fit_shared_head
from datavector.release.graph.onnx_graph import extract_features
from tests.peers.serving import write_graph

COLOURS = np.array([[110, 120, 160], [150, 120, 110]])  # of the classes a and b

Images = NDArray[np.uint8]
Labels = NDArray[np.int64]


def synthetic_images(count: int, seed: int, *, shift: float = 0) -> tuple[Images, Labels]:
    """Generate `count` images per class. `shift` is added to their brightness."""
    rng = np.random.default_rng(seed)
    labels = np.arange(2 * count) % 2
    colours = COLOURS[labels] + rng.normal(scale=25, size=(len(labels), 3)) + shift
    noise = rng.normal(scale=5, size=(len(labels), 8, 8, 3))
    return (colours[:, None, None] + noise).clip(0, 255).astype(np.uint8), labels


def reference(count: int = 40, *, shift: float = 0) -> ReferenceImages:
    """Return a reference set in which every fifth image is held out."""
    images, labels = synthetic_images(count, 1, shift=shift)
    return ReferenceImages(images, labels, np.arange(len(labels)) % 5 == 0)


def with_shared_head(base: BaseModelFolder) -> BaseModelFolder:
    """Give a handmade base model a head that fits its reference set. A random one can look like swapped labels."""
    samples = load_reference(base)
    assert samples
    train = samples.subset(np.flatnonzero(~samples.held_out))
    features = extract_features(base, base.path / BASE_WEIGHTS_FILE, train.images)
    head = fit_shared_head(base.classes, features, train.labels, (), seed=0)
    fitted = base.with_weights(base.path, head.tensors(base), reference_summary=base.reference_summary)
    write_graph(fitted)
    return fitted


def evaluate_locally(base: BaseModelFolder, weights: Path, images: Images, labels: Labels) -> EvaluationResults:
    """Return a hospital's evaluation results for a version's weights."""
    with base.open_weights(weights) as file:
        head = LinearHead.read(file, base)
    return evaluate_logits(labels, head.logits(extract_features(base, weights, images)))


def simulate_evaluations(store: Store, base: BaseModelFolder, version: ModelVersion, *hospitals: str) -> None:
    """Store the evaluation results of hospitals, each on its own synthetic images."""
    for seed, name in enumerate(hospitals, start=10):
        results = evaluate_locally(base, store.weights(version.name), *synthetic_images(50, seed))
        store.save_evaluation(version.name, name, PatientEvaluation(results))
