"""Head initialization by linear probing: a ridge classifier on frozen features, fitted before full fine-tuning.

Starting from a head that already fits keeps the first gradients from distorting the pretrained features (LP-FT, arXiv
2202.10054). The head is scaled down, so that the loss is not near zero on images that it already classifies correctly.
"""

from __future__ import annotations

import threading

import numpy as np
import torch
from numpy.typing import NDArray

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build_model
from datavector.errors import Interrupted
from datavector.head.linear import LinearHead
from datavector.head.ridge import compute_feature_statistics, is_solvable
from datavector.labels import UNKNOWN, Labels
from datavector.training.inference import inference_batch_size, run_inference
from datavector.training.trainer import RESUME_REMEDY
from datavector.utils.console import ProgressCallback

RIDGE_PENALTY = 1.0  # In units of the mean feature variance.
MAX_IMAGES_PER_CLASS = 256  # More would cost a large hospital time, and hardly change the head.


def sample_probe_indices(labels: torch.Tensor) -> NDArray[np.int64]:
    """Sample up to `MAX_IMAGES_PER_CLASS` images of each class, with a fixed seed, and return their sorted indices."""
    order = np.random.default_rng(0).permutation(len(labels))
    shuffled_labels = labels.numpy()[order]
    is_selected = np.zeros(len(labels), dtype=np.bool_)
    for label in np.unique(shuffled_labels[shuffled_labels != UNKNOWN]):
        class_indices = order[shuffled_labels == label]
        is_selected[class_indices[:MAX_IMAGES_PER_CLASS]] = True
    return np.flatnonzero(is_selected)


def fit_initial_head(
    base: BaseModel,
    images: torch.Tensor,
    labels: torch.Tensor,
    device: torch.device,
    *,
    dtype: torch.dtype,
    on_step: ProgressCallback,
    stop: threading.Event,
) -> dict[str, torch.Tensor]:
    """Fit the head on a sample of a hospital's images, and return its tensors by name.

    Args:
        images: uint8 `(num_images, 3, size, size)`.
        labels: Class indices or `UNKNOWN`, `(num_images,)`.
        dtype: Type of the forward passes.
        on_step: Called with the completed and the total number of batches.
    """
    model = build_model(base)
    indices = sample_probe_indices(labels)
    batch_size = inference_batch_size(device)
    batches = [indices[start : start + batch_size] for start in range(0, len(indices), batch_size)]
    features = [torch.empty((0, base.features))]
    for step, batch in enumerate(batches, start=1):
        if stop.is_set():
            raise Interrupted("training stopped before its first epoch", remedy=RESUME_REMEDY)
        features.append(run_inference(model, base, images[batch], device=device, dtype=dtype).features)
        on_step(step, len(batches))
    head = solve_initial_head(base, torch.cat(features).numpy(), labels[indices].numpy())
    return {name: torch.from_numpy(tensor) for name, tensor in head.items()}


def solve_initial_head(base: BaseModel, features: FloatArray, labels: Labels) -> dict[str, FloatArray]:
    """Solve the ridge classifier, shrunk towards the shared head, and scale it by the recipe's `head_scale`.

    The shared head is that of the model that training starts from. It also supplies the rows of the classes that the
    hospital lacks.

    Args:
        features: Output of that model's backbone, `(num_images, num_features)`.
        labels: Class indices or `UNKNOWN`, `(num_images,)`.
    """
    with base.open_weights(base.start or base.path / BASE_WEIGHTS_FILE) as file:
        head = LinearHead.read(file, base)
    is_head_random = base.start is None and not base.reference_summary
    if is_head_random:
        head = LinearHead(np.zeros_like(head.weight), np.zeros_like(head.bias), base.classes)
    statistics = compute_feature_statistics(features, labels, len(base.classes))
    if is_solvable(statistics, base.classes.softmax_size):
        head = head.refit(statistics, penalty=RIDGE_PENALTY)
    return {name: base.recipe.head_scale * tensor for name, tensor in head.tensors(base).items()}
