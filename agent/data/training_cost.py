"""Estimates the time, memory and disk space of a training, for `datavector check`."""

import resource
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from math import ceil
from pathlib import Path
from typing import Unpack

from datavector.artifacts.base_model import BaseModelFolder, InputOptions
from datavector.base_creation.create_base import create_base
from datavector.base_creation.pretrained import RANDOM_WEIGHTS
from datavector.data import ImageDataset, ImageRecord
from datavector.labels import Classes
from datavector.training.cpu_time import LONG_SECONDS, faster_options
from datavector.training.device import choose_device
from datavector.training.disk_usage import estimate_state_bytes, retraining_bytes
from datavector.training.lr_schedule import BatchSchedule
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector.utils.console import format_duration, progress


def estimate_training_cost(
    images: ImageDataset, base: BaseModelFolder | None, training: TrainSettings, **preprocessing: Unpack[InputOptions]
) -> str:
    """Train for a few steps, and extrapolate the time, memory and disk space of a full training on this machine.

    Without a base model, the default backbone is measured. It gets random weights, because the weights do not affect
    the speed.
    """
    train_set = images.subset("train")
    device = choose_device(training.device)
    with tempfile.TemporaryDirectory() as folder, progress("measuring a few steps"):
        model = base or create_base(
            Path(folder, "base"), classes=images.classes, weights=RANDOM_WEIGHTS, measured_noise=0, **preprocessing
        )
        min_steps = training.min_steps(model.recipe)
        training = training.with_recipe_defaults(model.recipe)
        records = _sample_records(train_set.records, 2 * training.batch_size)
        if model.classes.is_multilabel:
            # Time a multi-label model as if it were single-label, so that each image needs only one label.
            model = replace(model, classes=Classes(model.classes, is_multilabel=False))
        # Labels do not affect the step time. Alternate between two classes, so that each has enough images to be
        # trained on.
        records = [replace(record, labels=(model.classes[index % 2],)) for index, record in enumerate(records)]
        sample = ImageDataset(records, model.classes).decode(model.input, max_corrupt=1)
        two_epochs = training.model_copy(update={"epochs": 2, "processes": 1})
        result = train(model, sample, None, two_epochs, Path(folder, "training"))
    image_count = len(images.image_refs)
    case_sizes = [len(record.image_refs) for record in train_set] if model.classes.is_case_level else []
    schedule = BatchSchedule(len(train_set), training.with_case_batch_size(case_sizes), min_steps)
    passes = schedule.total_steps / schedule.steps_per_pass
    seconds = passes * len(train_set.image_refs) / result.history[-1].images_per_second
    # Peak memory of this process. ru_maxrss is in bytes on macOS, and in KiB on Linux.
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    disk = estimate_state_bytes(
        model.layout.size, image_count, model.input.size, trainable_bytes=model.trainable_layout.size
    )
    disk += retraining_bytes(model)
    advice = f"; {faster_options(model)}" if device.type == "cpu" and seconds >= LONG_SECONDS else ""
    return (
        f"{format_duration(seconds)} for {passes:.0f} passes of {model.architecture} at {model.input.size} pixels "
        f"(a few steps were measured), {memory / 2**30:.1f} GiB of memory and {disk / 2**30:.1f} GiB of disk{advice}"
    )


def _sample_records(records: Sequence[ImageRecord], image_count: int) -> Sequence[ImageRecord]:
    """Pick records with about `image_count` images in total, for a short run that measures the training speed.

    If records hold several images each (cases), pick at least two records. Take those with the most images, because
    they determine peak memory.
    """
    if not any(record.extra_images for record in records):
        return records[:image_count]
    largest_first = sorted(records, key=lambda record: -len(record.extra_images))
    max_case_size = 1 + len(largest_first[0].extra_images)
    return largest_first[: max(2, ceil(image_count / max_case_size))]
