"""Fine-tunes a base model: `train(base, train_set, val_set, TrainSettings(), folder).weights` is the file it gives.

Hospitals fine-tune with their own images. The aggregation site fine-tunes, too, to make a base model that knows the
task.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build, load_file
from datavector.data import Decoded
from datavector.errors import DataError, WrongLayout
from datavector.evaluation.classification import Confusion
from datavector.labels import MIN_TRAINING_IMAGES, known_labels, mask_rare_classes
from datavector.training.activation_cache import count_batches, embed
from datavector.training.device import choose_device, count_processes, give_back_memory, in_words, precision_of
from datavector.training.disk_usage import FROZEN, RESULT
from datavector.training.distributed import fit_together
from datavector.training.head_init import choose_images, fit_starting_head
from datavector.training.inference import renew_statistics, run_inference
from datavector.training.settings import TrainSettings
from datavector.training.trainer import (
    BEST,
    CHECKPOINT,
    EpochReport,
    Job,
    Team,
    TrainingState,
    fit,
    write_weights,
)
from datavector.utils.console import Progress, print_line
from datavector.utils.fs import sha256_file, write_json

TUNED = "tuned.safetensors"


@dataclass(frozen=True)
class TrainResult:
    """A finished training.

    Attributes:
        weights: file of the tensors that are trained. BatchNorm statistics are measured over all training images.
        epoch: the epoch whose weights were kept, from 1.
        images: number of images, or cases, that taught it.
        validation: confusion matrix of these weights on the validation images; all 0 without any.
        history: a report for each epoch.
    """

    weights: Path
    epoch: int
    images: int
    validation: Confusion
    history: tuple[EpochReport, ...]

    def tensors(self, base: BaseModel) -> dict[str, FloatArray]:
        """The tuned weights by name."""
        with base.open_tuned(self.weights) as file:
            return {spec.name: file.read(spec.name) for spec in file.layout.tensors}


@in_words()
def train(
    base: BaseModel,
    train_set: Decoded,
    val_set: Decoded | None,
    settings: TrainSettings,
    folder: Path,
    *,
    fewest: int = MIN_TRAINING_IMAGES,
    on_epoch: Callable[[EpochReport], None] = lambda _: None,
    on_step: Progress = lambda _done, _all: None,
    stop: threading.Event | None = None,
) -> TrainResult:
    """Fine-tunes `base`. If `folder` holds a checkpoint or the result of the same training, that is used.

    Args:
        val_set: decides whether an earlier epoch than the last is kept (`clearly_worse`); without it, the last is.
        folder: for checkpoints and the tuned weights.
        fewest: images that a class needs to teach anything.
        on_epoch: called after each epoch's checkpoint.
        on_step: called after each step with the number of steps done, and of all.
        stop: ends the training once it is set.
    Raises:
        Interrupted: `stop` was set. The same call resumes the training from where it was.
    """
    if len(train_set) < 2:
        raise DataError(f"{len(train_set)} training images", remedy="give at least two; some hundred make sense")
    device = choose_device(settings.device)
    processes = min(count_processes(settings, device), len(train_set) // 2)
    if settings.learning_rate > base.recipe.max_learning_rate:
        print_line(
            f"training.learning_rate is {settings.learning_rate:g}, above the limit of the base model {base.name}: "
            f"training with {base.recipe.max_learning_rate:g}; remove the setting for its {base.recipe.learning_rate:g}"
        )
    min_steps = settings.min_steps(base.recipe)
    settings = settings.complete(base.recipe).model_copy(update={"processes": processes})
    settings = settings.of_cases() if base.classes.is_case_level else settings
    images = train_set.images
    labels = torch.from_numpy(mask_rare_classes(train_set.labels.numpy(), len(base.classes), fewest))
    validation = (val_set.images, val_set.labels) if val_set else (images[:0], labels[:0])
    sizes = train_set.sizes, val_set.sizes if val_set else ()
    job = Job(base, images, labels, *validation, settings, folder, *sizes, min_steps=min_steps)
    key = job.key()
    if (result := _finished(job, key)) is not None:
        return result
    stop = stop or threading.Event()
    job, on_step = _prepare(job, key, device, on_step, stop)
    # A checkpoint of another machine does not fit: with float16 it holds the state of a gradient scaler.
    checkpoint = f"{key} {precision_of(device)} {processes}"
    if processes > 1:
        give_back_memory()
        state = fit_together(job, checkpoint, on_epoch=on_epoch, on_step=on_step, stop=stop)
    else:
        state = fit(job, checkpoint, Team(device), on_epoch=on_epoch, on_step=on_step, stop=stop)
    return _finish(job, key, state, device)


def _prepare(
    job: Job, key: str, device: torch.device, on_step: Progress, stop: threading.Event
) -> tuple[Job, Progress]:
    """Run the forward pass that comes before the first step: for cached tokens, or for the starting head.

    Returns:
        The job with its result, and the progress callback for the training steps, which counts that pass as done.
    """
    batches = 0
    steps = job.schedule.steps

    def on_batch(done: int, _total: int) -> None:
        on_step(done, batches + steps)

    if job.base.caches_tokens and job.images.dtype == torch.uint8:
        batches = count_batches(len(job.images) + len(job.val_images), device)
        job = embed(job, key, device, on_step=on_batch, stop=stop)
    elif job.base.recipe.refits_head:
        batches = count_batches(len(choose_images(job.labels)), device)
        head = fit_starting_head(job.base, job.images, job.labels, device, on_step=on_batch, stop=stop)
        job = replace(job, starting_head=head)
    return job, lambda done, total: on_step(batches + done, batches + total)


def _finish(job: Job, key: str, state: TrainingState, device: torch.device) -> TrainResult:
    """Measures the BatchNorm statistics of the best epoch, writes the result, and removes the checkpoint."""
    network = build(job.base).to(device)
    load_file(network, job.base, job.folder / BEST)
    renew_statistics(network, job.base, job.images, device=device)
    (job.folder / RESULT).unlink(missing_ok=True)  # of an earlier training, with other weights
    write_weights(job.folder / TUNED, job.base, network)
    answers = run_inference(network, job.base, job.val_images, sizes=job.val_sizes, device=device)
    content = {
        "key": key,
        "epoch": state.best,
        "images": len(np.unique(known_labels(job.labels.numpy())[0])),
        "validation": answers.confusion(job.val_labels).tolist(),
        "history": state.history,
        "weights_sha256": sha256_file(job.folder / TUNED),
    }
    write_json(job.folder / RESULT, content)
    for file in (job.folder / CHECKPOINT, job.folder / BEST, *job.folder.glob(FROZEN.format("*"))):
        file.unlink(missing_ok=True)
    return _result(job.folder, content)


def _finished(job: Job, key: str) -> TrainResult | None:
    """The result of an earlier call with this key; None if there is none, or if a file of it is damaged."""
    weights = job.folder / TUNED
    try:
        content = json.loads((job.folder / RESULT).read_bytes())
        if content["key"] != key:
            return None
        job.base.open_tuned(weights).close()
        if content.get("weights_sha256") not in (None, sha256_file(weights)):  # older results have none
            raise WrongLayout(f"{weights} is altered", remedy="train again")
        return _result(job.folder, content)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, WrongLayout) as error:
        print_line(f"training again, as the last result is damaged ({error})")
        return None


def _result(folder: Path, content: Mapping[str, Any]) -> TrainResult:
    return TrainResult(
        weights=folder / TUNED,
        epoch=content["epoch"],
        images=content["images"],
        validation=np.array(content["validation"], dtype=np.int64),
        history=tuple(EpochReport(**report) for report in content["history"]),
    )
