"""Teaches a base model the task, with labelled images that the aggregation site may use."""

from __future__ import annotations

import threading
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from datavector.artifacts.base_model import BaseModel, Input
from datavector.artifacts.reference_images import FEWEST_IMAGES, Reference, save_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build, load_file
from datavector.data import Decoded, Images, Table
from datavector.errors import DataError
from datavector.evaluation.classification import accuracy, balanced_accuracy
from datavector.head.linear import Layer, apart, features_by_label, labels_apart
from datavector.head.ridge import sum_values
from datavector.labels import MIN_TRAINING_IMAGES, known_labels
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector.utils.console import Progress

# With 128 brain MRI slices the base model then recognises .790 of 400 others; with half the learning rate .775, with 32
# epochs .792.
EPOCHS = 16
LEARNING_RATE = 1e-3  # more than at hospitals, because the head begins with random weights
BEGINNING = 1.0  # how strongly the first head is drawn to zero
PASSES = 4  # in which the first head of a model of cases finds out what counts
HELD_OUT = 0.2  # share of the images that only measure the base model


@dataclass(frozen=True)
class Lesson:
    """Labelled images: those that teach, and those held out to measure the result."""

    teaching: Decoded
    held_out: Decoded


def read_labelled(source: Path, table: Table) -> Images:
    """The images of a folder or table with FEWEST_IMAGES labelled ones or more.

    Args:
        table: the meaning of its labels. If it names classes, no others are allowed.
    """
    images = Images.read(source, table)
    if len(images) < FEWEST_IMAGES:
        raise DataError(
            f"{source} has {len(images)} images",
            remedy=f"give {FEWEST_IMAGES} or more, or leave --images out: the base model is then the pretrained "
            "network, and hospitals teach it alone",
        )
    images.summary().demand()
    return images


def read_lesson(source: Path, table: Table, input: Input, *, progress: Progress | None = None) -> Lesson:
    """Reads and decodes labelled images of the table's classes, and holds some out."""
    images = read_labelled(source, table).divided(validation=HELD_OUT, seed=0)
    found = images.decoded(input, progress=progress)
    held_out = np.array([record.split != "train" for record in found.records])
    return Lesson(_part(found, ~held_out), _part(found, held_out))


def teach(
    untaught: BaseModel,
    lesson: Lesson,
    output: Path,
    *,
    settings: TrainSettings | None,
    folder: Path,
    on_step: Progress = lambda _done, _all: None,
    stop: threading.Event | None = None,
) -> BaseModel:
    """Trains `untaught` as a hospital does, and writes the result as a new base model, with the images beside it.

    Args:
        output: folder of the new base model.
        settings: of the training; None only fits the head.
        folder: for checkpoints, from which the same call resumes, and the result.
    """
    fewest = 1  # a head of random weights knows no class yet, so that each image teaches
    if untaught.trained:
        untaught, fewest = _with_head(untaught, lesson.teaching, folder / "begun"), MIN_TRAINING_IMAGES
    network = build(untaught)
    tuned: dict[str, FloatArray] = {}
    if settings is not None:
        result = train(untaught, lesson.teaching, None, settings, folder, fewest=fewest, on_step=on_step, stop=stop)
        load_file(network, untaught, result.weights)
        tuned = result.tensors(untaught)
    answers = run_inference(network, untaught, lesson.held_out.images, sizes=lesson.held_out.sizes)
    confusion = answers.confusion(lesson.held_out.labels)
    labels = Counter(known_labels(lesson.teaching.labels)[1].tolist())
    taught: dict[str, Any] = {
        "images": {label: labels[index] for index, label in enumerate(untaught.classes)},
        "held_out": {
            "images": len(lesson.held_out),
            "accuracy": accuracy(confusion),
            "balanced_accuracy": balanced_accuracy(confusion),
        },
    }
    base = untaught.with_weights(output, tuned, taught=taught)
    save_reference(output, _reference(lesson))
    return base


def teaching_settings(base: BaseModel, epochs: int | None, seed: int) -> TrainSettings | None:
    """The settings with which the aggregator trains a new base model; None if it only fits the head.

    Args:
        epochs: None is EPOCHS, but no training at all for a base model that hospitals fully fine-tune.
    """
    if epochs is None and base.recipe.refits_head:
        return None
    rate = base.recipe.learning_rate if base.trained else LEARNING_RATE
    return TrainSettings(epochs=epochs or EPOCHS, learning_rate=rate, seed=seed)


def _with_head(untaught: BaseModel, teaching: Decoded, path: Path) -> BaseModel:
    """The base model with a head that is solved from the images' features: good features need little teaching.

    What counts of a case depends on the head before. The first one takes all its pictures to be alike.
    """
    classes, of = untaught.classes, apart(untaught.classes)
    features, labels = (
        run_inference(build(untaught), untaught, teaching.images).features.numpy(),
        teaching.labels.numpy(),
    )
    zeros: FloatArray = np.zeros((len(of), untaught.features), dtype=np.float32)
    nothing = layer = Layer(zeros, zeros[:, 0], classes)
    for _ in range(PASSES if of.is_case_level else 1):
        labels_of = labels_apart(labels, classes)
        known = features_by_label(features, labels_of, teaching.sizes, layer.logits(features), classes)
        layer = nothing.solved(sum_values(*known, len(of)), strength=BEGINNING)
    return untaught.with_weights(path, layer.tensors(untaught))


def _part(images: Decoded, chosen: np.ndarray[Any, np.dtype[np.bool_]]) -> Decoded:
    records = tuple(record for record, one in zip(images.records, chosen, strict=True) if one)
    sizes = tuple(size for size, one in zip(images.sizes, chosen, strict=False) if one)
    pictures = np.repeat(chosen, images.sizes) if images.sizes else chosen
    return Decoded(images.images[pictures], images.labels[chosen], records, (), sizes)


def _reference(lesson: Lesson) -> Reference:
    images = [each.images.permute(0, 2, 3, 1).numpy() for each in (lesson.teaching, lesson.held_out)]
    labels = [each.labels.numpy() for each in (lesson.teaching, lesson.held_out)]
    held_out = np.arange(sum(map(len, labels))) >= len(labels[0])
    sizes = np.array([*lesson.teaching.sizes, *lesson.held_out.sizes], dtype=np.int64)
    return Reference(np.concatenate(images), np.concatenate(labels), held_out, sizes)
