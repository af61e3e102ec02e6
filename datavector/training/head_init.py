"""Heads that are fitted on a hospital's own images, as ridge classifiers. Such a head reveals who was a patient.

`fit_own_head` completes a hospital's own model, which stays at home. `with_fitted_head` starts the models that
simulations compare with the merged one. They have no shared head, and do best if a head is first fitted on the frozen
features, and then trained (LP-FT, arXiv 2202.10054).

Tests: tests/datavector/training/test_head_init.py.
"""

import threading
from dataclasses import dataclass, replace
from itertools import compress
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.artifacts.training_recipe import TRAINED_HEAD_RATE_FACTOR
from datavector.backbones.factory import build_model
from datavector.data import DecodedImages
from datavector.errors import Interrupted
from datavector.head.case_pooling import CaseSizes
from datavector.head.linear import LinearHead
from datavector.labels import Labels, count_labels, has_competing_classes, known_labels, mask_rare_classes
from datavector.training.device import choose_device
from datavector.training.inference import inference_batch_size, run_inference
from datavector.training.precision import feature_dtype
from datavector.training.settings import TrainSettings
from datavector.training.trainer import RESUME_REMEDY

MAX_SAMPLES_PER_CLASS = 256  # More would cost a large hospital time, and hardly change the head.
INITIAL_HEAD_SCALE = 0.25  # An unscaled head is overconfident, and fine-tuning from it degrades the features.


@dataclass(frozen=True, eq=False)
class Probe:
    """The part of a training set on which a head is fitted.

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


def fit_own_head(
    base: BaseModelFolder,
    weights: Path,
    images: DecodedImages,
    settings: TrainSettings,
    *,
    stop: threading.Event | None = None,
) -> dict[str, FloatArray]:
    """Fit a head on the features of `weights`, and return its tensors by name.

    It is shrunk towards the head in `weights`, which also supplies the rows of the classes that the images lack.
    """
    with base.open_weights(weights) as file:
        prior = LinearHead.read(file, base)
    probe = Probe.draw(_trained_labels(base, images), images.case_sizes)
    if not len(probe.labels):
        return prior.tensors(base)

    model = build_model(base.starting_from(weights))
    device = choose_device(settings.device)
    dtype = feature_dtype(device, base, settings.precision)
    features = []
    for batch in torch.split(torch.from_numpy(probe.image_indices), inference_batch_size(device)):
        if stop and stop.is_set():
            raise Interrupted("training stopped while fitting the head", remedy=RESUME_REMEDY)
        features.append(run_inference(model, base, images.images[batch], device=device, dtype=dtype).features)
    return prior.fit(torch.cat(features).numpy(), probe.labels, probe.case_sizes).tensors(base)


def with_trained_head(base: BaseModelFolder) -> BaseModelFolder:
    """Return a copy of `base` whose head is trained, even if hospitals leave it fixed."""
    return replace(base, recipe=replace(base.recipe, head_rate_factor=TRAINED_HEAD_RATE_FACTOR))


def with_fitted_head(
    base: BaseModelFolder, images: DecodedImages, settings: TrainSettings, path: Path
) -> BaseModelFolder:
    """Write start weights whose head is fitted on `images` to `path`, and return a base model that trains them all."""
    head = fit_own_head(base, base.start or base.path / BASE_WEIGHTS_FILE, images, settings)
    counts = count_labels(_trained_labels(base, images), len(base.classes))
    is_fitted = has_competing_classes(counts, base.classes.softmax_size)
    scales = np.where(is_fitted, INITIAL_HEAD_SCALE, 1)
    scaled = {name: (scales * rows.T).T.astype(np.float32) for name, rows in head.items()}
    layout = base.trainable_layout
    with base.open_start_weights() as start:
        tensors = (scaled[name] if name in scaled else start.read(name) for name in layout.by_name)
        write_tensors(path, layout, tensors, mode=0o600)
    return with_trained_head(base).starting_from(path)


def _trained_labels(base: BaseModelFolder, images: DecodedImages) -> Labels:
    return mask_rare_classes(images.labels.numpy(), len(base.classes))
