"""Controls that a simulation compares the merged model with: a plain sum, zero and random vectors, and Fed3R."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from agent.evaluation.evaluator import compute_disclosable_statistics
from agent.training.finetune import without_suppressed_labels
from datavector.apps.simulation.federation import Federation, NoModel
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, is_batchnorm_statistic
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.artifacts.training_recipe import BIAS_RETENTION
from datavector.artifacts.vector import open_vector, write_vector
from datavector.head.linear import LinearHead, one_vs_rest_classes
from datavector.head.ridge import is_solvable
from datavector.labels import mask_rare_classes
from datavector.merge import MergeInput, merge_vector_files
from datavector.merge.batchnorm import pool_batchnorm_statistics
from datavector.training.head_init import RIDGE_PENALTY, Probe, solve_initial_head
from datavector.utils.fs import link_or_copy


def plain_sum(federation: Federation) -> Path:
    """Write the base model plus the sum of all vectors, without refitting the head, as in arXiv 2408.13038."""
    base = federation.base
    path = federation.folder / "sum.safetensors"
    with TemporaryDirectory(dir=federation.folder) as folder:
        vectors = [federation.whole_vector(vector, Path(folder)) for vector in federation.vectors().values()]
        inputs = [MergeInput(vector, vector.name) for vector in vectors]
        merge_vector_files(base, inputs, "sum", {}, path, batchnorm_statistics=pool_batchnorm_statistics(base, vectors))
    return path


def zero_vectors(federation: Federation) -> dict[str, Path]:
    """Write vectors that leave the backbone as it is. They show what refitting the head achieves alone."""
    paths = {name: federation.vector_path(name, "zero") for name in federation.hospitals}
    first_path = next(iter(paths.values()))
    for name, path in paths.items():
        if federation.base.has_local_layers and path != first_path:  # without heads, all are the same
            link_or_copy(first_path, path)
        else:
            write_vector(path, federation.base, _untrained_weights(federation, name))
    return paths


def random_vectors(federation: Federation) -> dict[str, Path]:
    """Write vectors whose backbone tensors have the L2 norms of the trained ones, but random directions."""
    base = federation.base
    paths = {name: federation.vector_path(name, "random") for name in federation.hospitals}
    for name, path in paths.items():
        random = np.random.default_rng([federation.settings.training.seed, *name.encode()])
        weights = _untrained_weights(federation, name)
        with open_vector(federation.train(name), base) as trained:
            for tensor, values in weights.items():
                if tensor in base.head_tensors or is_batchnorm_statistic(tensor):
                    continue
                noise = random.standard_normal(values.shape, dtype=np.float32)
                weights[tensor] = values + noise * (np.linalg.norm(trained.read(tensor)) / np.linalg.norm(noise))
        write_vector(path, base, weights)
    return paths


def fed3r(federation: Federation) -> Path:
    """Write the base model with a ridge head on all hospitals' frozen features (Fed3R, arXiv 2406.01116).

    One upload of feature statistics would give it, but in all dimensions, which reveals who was a patient.
    """
    path = federation.folder / "fed3r.safetensors"
    write_with_pooled_head(federation, federation.base.path / BASE_WEIGHTS_FILE, path)
    return path


def write_with_pooled_head(federation: Federation, backbone: Path, path: Path) -> None:
    """Copy a network's weights to `path`, with a ridge head on all dimensions of all hospitals' features."""
    base = federation.base
    if not base.head:
        raise NoModel("the model has no single linear head", remedy="leave the row out")
    parts = [hospital.train for hospital in federation.hospitals.values()]
    features = [federation.evaluator.outputs(backbone, part).features.numpy() for part in parts]
    labels = np.concatenate([part.labels.numpy() for part in parts])
    case_sizes = [size for part in parts for size in part.case_sizes]
    head = LinearHead.zeros(base).fit(np.concatenate(features), labels, case_sizes, penalty=RIDGE_PENALTY)
    with base.open_weights(backbone) as file:
        weights = {spec.name: file.read(spec.name) for spec in base.trainable_layout.tensors} | head.tensors(base)
    write_tensors(path, base.trainable_layout, weights.values())


def _untrained_weights(federation: Federation, name: str) -> dict[str, FloatArray]:
    """The base model's weights with a ridge head on a hospital's frozen features, if hospitals upload their heads.

    The aggregator then derives the projection in which it refits the head from the hospitals' heads. Without fitted
    heads, a baseline would get a worse projection, and the comparison would be unfair.
    """
    base = federation.base
    with base.open() as file:
        weights = {spec.name: file.read(spec.name) for spec in base.trainable_layout.tensors}
        if not base.head or base.has_local_layers:
            return weights
        head = LinearHead.read(file, base)
    images = federation.hospitals[name].train
    outputs = federation.evaluator.outputs(base.path / BASE_WEIGHTS_FILE, images)
    if base.recipe.rules.has_ridge_head:  # hospitals fit their own heads before training; not the aggregator's refit
        trained_on = without_suppressed_labels(images, base, federation.settings.privacy.min_class_size)
        labels = mask_rare_classes(trained_on.labels.numpy(), len(base.classes))
        probe = Probe.draw(labels, images.case_sizes)
        return weights | solve_initial_head(base, outputs.features.numpy()[probe.image_indices], probe)
    every_class = np.ones(len(base.classes), dtype=np.bool_)
    _, statistics = compute_disclosable_statistics(
        outputs, images, np.eye(base.features, dtype=np.float32), base.classes, every_class, 1
    )
    if is_solvable(statistics, one_vs_rest_classes(base.classes).softmax_size):
        head = head.refit(statistics, penalty=RIDGE_PENALTY, prior_bias_fraction=BIAS_RETENTION)
    return weights | head.tensors(base)
