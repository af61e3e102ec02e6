"""The head with which a hospital's training starts, if the recipe refits it: a ridge classifier on frozen features.

Starting from a head that already fits keeps the first gradients from distorting the pretrained features (arXiv
2202.10054). It is scaled down, so that the loss is not near zero on images that it already classifies correctly.
"""

from __future__ import annotations

import threading

import numpy as np
import torch
from numpy.typing import NDArray

from datavector.artifacts.base_model import WEIGHTS, BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build
from datavector.errors import Interrupted
from datavector.head.linear import Layer
from datavector.head.ridge import solvable, sum_features
from datavector.labels import UNKNOWN, Labels
from datavector.training.inference import BATCHES, run_inference
from datavector.training.trainer import be_deterministic
from datavector.utils.console import Progress

RIDGE = 1.0  # in units of the mean feature variance
MAX_IMAGES_PER_CLASS = 256  # more would take a large hospital's time, and hardly change the head


def choose_images(labels: torch.Tensor) -> NDArray[np.int64]:
    """The indices of the images on which the head is fitted, sorted."""
    order = np.random.default_rng(0).permutation(len(labels))
    shuffled = labels.numpy()[order]
    chosen = np.zeros(len(labels), dtype=np.bool_)
    for label in np.unique(shuffled[shuffled != UNKNOWN]):
        chosen[order[shuffled == label][:MAX_IMAGES_PER_CLASS]] = True
    return np.flatnonzero(chosen)


def fit_starting_head(
    base: BaseModel,
    images: torch.Tensor,
    labels: torch.Tensor,
    device: torch.device,
    *,
    on_step: Progress,
    stop: threading.Event,
) -> dict[str, torch.Tensor]:
    """Fit the head on a hospital's images, and return its tensors by name.

    Args:
        images: uint8, shape (images, 3, size, size).
        labels: one class an image, or UNKNOWN.
        on_step: called with the number of batches done, and of all.
    """
    network = build(base)
    be_deterministic(network, device)
    chosen = choose_images(labels)
    batch_size = BATCHES[device.type]
    batches = [chosen[first : first + batch_size] for first in range(0, len(chosen), batch_size)]
    features = [torch.empty((0, base.features))]
    for done, batch in enumerate(batches, start=1):
        if stop.is_set():
            raise Interrupted("training stopped before its first epoch", remedy="start it again to go on")
        features.append(run_inference(network, base, images[batch], device=device).features)
        on_step(done, len(batches))
    head = solve_starting_head(base, torch.cat(features).numpy(), labels[chosen].numpy())
    return {name: torch.from_numpy(tensor) for name, tensor in head.items()}


def solve_starting_head(base: BaseModel, features: FloatArray, labels: Labels) -> dict[str, FloatArray]:
    """Solve the ridge classifier, shrunk towards the shared head, and scale it by the recipe's `head_scale`.

    Classes that the hospital lacks keep the rows of the shared head.

    Args:
        features: of the network that training starts from, shape (images, features).
    """
    with base.open_tuned(base.start or base.path / WEIGHTS) as file:
        head = Layer.read(file, base)
    if base.start is None and not base.taught:  # the base model's head is random
        head = Layer(np.zeros_like(head.weight), np.zeros_like(head.bias), base.classes)
    statistics = sum_features(features, labels, len(base.classes))
    if solvable(statistics, base.classes.softmax_size):
        head = head.solved(statistics, strength=RIDGE)
    return {name: base.recipe.head_scale * tensor for name, tensor in head.tensors(base).items()}
