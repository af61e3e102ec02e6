"""Head initialization by linear probing: a ridge classifier on frozen features, fitted before full fine-tuning.

Starting from a head that already fits keeps the first gradients from distorting the pretrained features (LP-FT, arXiv
2202.10054). The head is scaled down, so that the loss is not near zero on images that it already classifies correctly.

Tests: tests/datavector/training/test_low_rank_head.py, tests/datavector/training/test_full_fine_tuning.py.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from itertools import compress

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.training_recipe import INITIAL_HEAD_DIMENSIONS
from datavector.errors import Interrupted
from datavector.head.case_pooling import CaseSizes
from datavector.head.linear import LinearHead
from datavector.labels import Labels, count_labels, has_competing_classes, known_labels
from datavector.training.inference import inference_batch_size, run_inference
from datavector.training.trainer import RESUME_REMEDY
from datavector.utils.console import ProgressCallback

RIDGE_PENALTY = 1.0  # In units of the mean feature variance.
MAX_SAMPLES_PER_CLASS = 256  # More would cost a large hospital time, and hardly change the head.


@dataclass(frozen=True, eq=False)
class Probe:
    """The part of a hospital's training set on which its initial head is fitted.

    Attributes:
        image_indices: Ascending indices into the training images.
        labels, case_sizes: Of the samples that these images make up.
    """

    image_indices: NDArray[np.int64]
    labels: Labels
    case_sizes: CaseSizes

    @classmethod
    def draw(cls, labels: Labels, case_sizes: CaseSizes) -> Probe:
        """Draw up to `MAX_SAMPLES_PER_CLASS` samples for each class, with a fixed seed."""
        order = np.random.default_rng(0).permutation(len(labels))
        positions, class_indices = known_labels(labels[order])
        is_drawn = np.zeros(len(labels), dtype=np.bool_)
        for class_index in np.unique(class_indices):
            is_drawn[order[positions[class_indices == class_index][:MAX_SAMPLES_PER_CLASS]]] = True
        image_indices = np.flatnonzero(np.repeat(is_drawn, case_sizes or 1))
        return cls(image_indices, labels[is_drawn], tuple(compress(case_sizes, is_drawn)))


def embed_probe(
    model: nn.Module,
    base: BaseModelFolder,
    images: torch.Tensor,
    probe: Probe,
    device: torch.device,
    *,
    dtype: torch.dtype,
    on_step: ProgressCallback = lambda _done, _total: None,
    stop: threading.Event,
) -> FloatArray:
    """Return the features of the probe's part of a hospital's images.

    Args:
        images: uint8 `(num_images, 3, size, size)`.
        dtype: Type of the forward passes.
        on_step: Called with the completed and the total number of batches.
    """
    indices = probe.image_indices
    batch_size = inference_batch_size(device)
    batches = [indices[start : start + batch_size] for start in range(0, len(indices), batch_size)]
    features = [torch.empty((0, base.features))]
    for step, batch in enumerate(batches, start=1):
        if stop.is_set():
            raise Interrupted("training stopped while fitting the head", remedy=RESUME_REMEDY)
        features.append(run_inference(model, base, images[batch], device=device, dtype=dtype).features)
        on_step(step, len(batches))
    return torch.cat(features).numpy()


def solve_initial_head(base: BaseModelFolder, features: FloatArray, probe: Probe) -> dict[str, FloatArray]:
    """Solve the ridge classifier, shrunk towards the shared head, and scale it by the recipe's `head_scale`.

    The shared head is that of the model that training starts from. It also supplies the rows of the classes that the
    hospital lacks. The rows of a finding that the hospital does not label stay unscaled, or they would fade with every
    generation.

    Args:
        features: Output of that model's backbone for the probe's images, `(num_images, num_features)`.
    """
    with base.open_weights(base.start or base.path / BASE_WEIGHTS_FILE) as file:
        shared_head = LinearHead.read(file, base)
    is_head_random = base.start is None and not base.reference_summary
    prior = LinearHead.zeros(base) if is_head_random else shared_head
    if base.recipe.rules.has_low_rank_head:
        head = _fit_on_principal_components(prior, features, probe)
    else:
        head = prior.fit(features, probe.labels, probe.case_sizes, penalty=RIDGE_PENALTY)
    weight, bias = head.to_network()
    is_fitted = has_competing_classes(count_labels(probe.labels, len(base.classes)), base.classes.softmax_size)
    scales = np.where(is_fitted, np.float32(base.recipe.head_scale), np.float32(1))
    return dict(zip(base.head_tensors, (scales[:, None] * weight, scales * bias), strict=True))


def _fit_on_principal_components(prior: LinearHead, features: FloatArray, probe: Probe) -> LinearHead:
    """Fit the ridge classifier in the features' leading principal components.

    The vector's late blocks give the initial head back. In the many directions of little variance, it would fit single
    images, and so name them to an attacker who has a pool of candidates.
    """
    if not len(features):
        return prior
    mean = features.mean(axis=0)
    centred = features - mean
    components = np.linalg.svd(centred, full_matrices=False)[2][:INITIAL_HEAD_DIMENSIONS]
    penalty = RIDGE_PENALTY * len(components) / len(mean)  # its unit is the mean variance of a dimension
    prior = replace(prior, bias=prior.bias + prior.weight @ mean).project(components.T)
    head = prior.fit(centred @ components.T, probe.labels, probe.case_sizes, penalty=penalty).project(components)
    return replace(head, bias=head.bias - head.weight @ mean)
