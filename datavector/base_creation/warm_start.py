"""Warm-start a base model on the task, using the aggregator's reference set of labelled images."""

from __future__ import annotations

import threading
from collections import Counter
from dataclasses import dataclass, replace
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from datavector.artifacts.base_model import BaseModelFolder, Input
from datavector.artifacts.reference_images import MIN_REFERENCE_IMAGES, ReferenceImages, save_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.training_recipe import with_reference_set
from datavector.backbones.factory import build_model, load_weights
from datavector.backbones.timm_network import TimmClassifier, compute_probe_features
from datavector.data import DecodedImages, ImageDataset, ManifestOptions, check_decoded_images
from datavector.data.linked_patients import join_patients, restore_patients, without_leaks
from datavector.errors import DataError
from datavector.evaluation.classification import accuracy, balanced_accuracy
from datavector.head.linear import LinearHead
from datavector.labels import MIN_TRAINING_IMAGES, known_labels
from datavector.training.device import CPU
from datavector.training.head_init import RIDGE_PENALTY
from datavector.training.inference import run_inference
from datavector.training.settings import DeviceName, Precision, TrainSettings
from datavector.training.train import train
from datavector.utils.console import ProgressCallback, print_line

# Trained on 128 brain MRI slices, the base model scores 0.790 on 400 others. With half the learning rate it scores
# 0.775, and with 32 epochs 0.792.
WARM_START_EPOCHS = 16
RANDOM_HEAD_LEARNING_RATE = 1e-3  # Higher than at hospitals, because the head starts from random weights.
HELD_OUT_FRACTION = 0.2
MAX_UNUSABLE = 0.05  # as `data.max_corrupt` is by default
OPTION_BY_SETTING = {
    "--set data.consent.": "--consent ",
    "data.consent": "--consent",
    "data.columns.": "--column ",
    "data.columns": "--column",
}


@dataclass(frozen=True)
class LabelledSplit:
    """Labelled images, split into a training set and a held-out set that only evaluates the result."""

    train_set: DecodedImages
    held_out: DecodedImages


def read_labelled_images(source: Path, options: ManifestOptions) -> ImageDataset:
    """Index and check the labelled images of a folder or manifest.

    Args:
        options: How to interpret the labels. If it names classes, no others are allowed.

    Raises:
        DataError: There are too few images, they fail the data check, or an unread column may record refusals.
    """
    try:
        dataset = ImageDataset.read(source, options)
    except DataError as error:
        error.remedy = with_consent_option(error.remedy)
        raise
    if len(dataset) < MIN_REFERENCE_IMAGES:
        raise DataError(
            f"{source} has {len(dataset)} images",
            remedy=f"give {MIN_REFERENCE_IMAGES} or more, or none: the base model is then the pretrained "
            "backbone, and only the hospitals train it",
        )
    dataset.summary().raise_for_faults()
    return dataset


def with_consent_option(message: str) -> str:
    """Reword a message about a manifest for `base create`, which has options in place of the agent's settings."""
    for setting, option in OPTION_BY_SETTING.items():
        message = message.replace(setting, option)
    return message


def read_labelled_split(
    source: Path, options: ManifestOptions, input: Input, *, progress: ProgressCallback | None = None
) -> LabelledSplit:
    """Read, decode and check the labelled images of a folder or manifest, and hold some out."""
    listed = replace(read_labelled_images(source, options), notes=()).identified(input)
    listed = without_leaks(listed, held_out=("val", "test"))
    for note in listed.notes:
        print_line(f"{source}: {note}")
    dataset = restore_patients(join_patients(listed).with_splits(validation=HELD_OUT_FRACTION, seed=0), listed)
    decoded = dataset.decode(input, max_corrupt=1, progress=progress)
    # All held-out images test the model, also those marked "val".
    records = [record if record.split == "train" else replace(record, split="test") for record in dataset]
    check_decoded_images(replace(dataset, records=records), [decoded], input, max_unusable=MAX_UNUSABLE)
    is_held_out = np.array([record.split != "train" for record in decoded.records])
    return LabelledSplit(_select_samples(decoded, ~is_held_out), _select_samples(decoded, is_held_out))


def warm_start_base(
    base: BaseModelFolder,
    split: LabelledSplit,
    output: Path,
    *,
    settings: TrainSettings | None,
    folder: Path,
    device: torch.device = CPU,
    on_step: ProgressCallback = lambda _done, _total: None,
    stop: threading.Event | None = None,
) -> BaseModelFolder:
    """Fine-tune `base` as a hospital would, and write the result as a new base model with its reference set.

    Args:
        base: Pretrained backbone with an untrained head.
        split: The aggregator's labelled images.
        output: Directory of the new base model.
        settings: Hyperparameters. None skips fine-tuning and only fits the head.
        folder: Working directory for checkpoints. The same call resumes from them.
        device: Runs the forward passes that fit and evaluate the head.
    """
    if base.trained:
        base = _with_ridge_head(base, split.train_set, folder / "begun", device)
        min_class_size = MIN_TRAINING_IMAGES
    else:
        min_class_size = 1  # A random head knows no class yet, so even a single image helps.

    model = build_model(base)
    tuned_tensors: dict[str, FloatArray] = {}
    if settings is not None:
        result = train(
            base, split.train_set, None, settings, folder, min_class_size=min_class_size, on_step=on_step, stop=stop
        )
        load_weights(model, base, result.weights)
        tuned_tensors = result.tensors(base)
        if base.timm is not None and isinstance(model, TimmClassifier):
            base = replace(base, timm=replace(base.timm, probe_features=compute_probe_features(model)))

    outputs = run_inference(model, base, split.held_out.images, case_sizes=split.held_out.case_sizes, device=device)
    confusion = outputs.confusion(split.held_out.labels)
    _, class_indices = known_labels(split.train_set.labels)
    class_counts = Counter(class_indices.tolist())
    summary: dict[str, Any] = {
        "images": {name: class_counts[index] for index, name in enumerate(base.classes)},
        "held_out": {
            "images": len(split.held_out),
            "accuracy": accuracy(confusion),
            "balanced_accuracy": balanced_accuracy(confusion),
        },
    }
    base = replace(base, reference_summary=summary)
    recipe = with_reference_set(
        base.recipe, base.classes, has_local_layers=base.has_local_layers, is_timm=base.timm is not None
    )
    warm_started = replace(base, recipe=recipe).with_weights(output, tuned_tensors, reference_summary=summary)
    save_reference(output, _to_reference_set(split))
    return warm_started


def warm_start_settings(
    base: BaseModelFolder, epochs: int | None, seed: int, device: DeviceName = "auto", precision: Precision = "auto"
) -> TrainSettings | None:
    """Return the hyperparameters for warm-starting `base`, or None if only its head is to be fitted.

    Args:
        epochs: None selects the default: `WARM_START_EPOCHS`, or no fine-tuning if hospitals fully fine-tune `base`.
    """
    if epochs is None and not base.recipe.rules.fine_tunes_at_warm_start:
        return None
    learning_rate = base.recipe.learning_rate if base.trained else RANDOM_HEAD_LEARNING_RATE
    return TrainSettings(
        epochs=epochs or WARM_START_EPOCHS, learning_rate=learning_rate, seed=seed, device=device, precision=precision
    )


def _with_ridge_head(
    base: BaseModelFolder, train_set: DecodedImages, output: Path, device: torch.device
) -> BaseModelFolder:
    """Write a copy of `base` whose head is a ridge classifier on its pretrained features."""
    features = run_inference(build_model(base), base, train_set.images, device=device).features.numpy()
    passes = base.recipe.rules.warm_start_head_passes
    labels = train_set.labels.numpy()
    head = LinearHead.zeros(base).fit(features, labels, train_set.case_sizes, penalty=RIDGE_PENALTY, passes=passes)
    return base.with_weights(output, head.tensors(base))


def _select_samples(decoded: DecodedImages, sample_mask: NDArray[np.bool_]) -> DecodedImages:
    records = tuple(compress(decoded.records, sample_mask))
    case_sizes = tuple(compress(decoded.case_sizes, sample_mask))
    image_mask = np.repeat(sample_mask, decoded.case_sizes) if decoded.case_sizes else sample_mask
    return DecodedImages(decoded.images[image_mask], decoded.labels[sample_mask], records, (), case_sizes)


def _to_reference_set(split: LabelledSplit) -> ReferenceImages:
    subsets = (split.train_set, split.held_out)
    images = np.concatenate([subset.images.permute(0, 2, 3, 1).numpy() for subset in subsets])
    labels = np.concatenate([subset.labels.numpy() for subset in subsets])
    is_held_out = np.arange(len(labels)) >= len(split.train_set.labels)
    case_sizes = np.array([*split.train_set.case_sizes, *split.held_out.case_sizes], dtype=np.int64)
    return ReferenceImages(images, labels, is_held_out, case_sizes)
