"""Fine-tune a base model: `train(base, train_set, val_set, TrainSettings(), folder).weights` is the resulting file.

Hospitals call this on their own images, from `agent.training.finetune`. `train` prepares the run and records its
result; the epochs are in `trainer.fit`. Next, a hospital subtracts the start weights: see
`datavector.artifacts.vector`.
"""

import json
import logging
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build_model, load_weights
from datavector.data import DecodedImages
from datavector.errors import DataError, WrongLayout
from datavector.evaluation.classification import Confusion
from datavector.head.case_pooling import CaseSizes
from datavector.labels import MIN_TRAINING_IMAGES, known_labels, mask_rare_classes
from datavector.training.cpu_time import training_cost, warn_if_slow
from datavector.training.device import choose_device, count_processes, release_gpu_memory, translate_device_errors
from datavector.training.disk_usage import RESULT_FILE, TUNED_WEIGHTS_FILE
from datavector.training.distributed import fit_distributed
from datavector.training.inference import run_inference
from datavector.training.lr_schedule import BatchSchedule
from datavector.training.precision import feature_dtype, training_dtype
from datavector.training.settings import TrainSettings
from datavector.training.trainer import (
    BEST_WEIGHTS_FILE,
    CHECKPOINT_FILE,
    DistributedContext,
    EpochReport,
    TrainingRun,
    TrainingState,
    fit,
)
from datavector.utils.console import ProgressCallback
from datavector.utils.fs import link_or_copy, sha256_file, write_json

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class TrainResult:
    """Result of a finished run.

    Attributes:
        weights: safetensors file of the trainable tensors.
        epoch: 1-based epoch whose weights were kept.
        num_samples: Number of samples (images, or cases) with at least one label that was used for training.
        validation: Confusion matrix of these weights on the validation set; all zeros without one.
        history: One report per epoch.
        epochs, steps, learning_rate: The run's length and peak learning rate, whether from the settings or the recipe.
    """

    weights: Path
    epoch: int
    num_samples: int
    validation: Confusion
    history: tuple[EpochReport, ...]
    epochs: int
    steps: int
    learning_rate: float

    def tensors(self, base: BaseModelFolder) -> dict[str, FloatArray]:
        """Load the fine-tuned tensors by name."""
        with base.open_weights(self.weights) as file:
            return {spec.name: file.read(spec.name) for spec in file.layout.tensors}


@translate_device_errors()
def train(
    base: BaseModelFolder,
    train_set: DecodedImages,
    val_set: DecodedImages | None,
    settings: TrainSettings,
    folder: Path,
    *,
    min_class_size: int = MIN_TRAINING_IMAGES,
    on_start: Callable[[BatchSchedule], None] = lambda _schedule: None,
    on_epoch: Callable[[EpochReport], None] = lambda _: None,
    on_step: ProgressCallback = lambda _done, _total: None,
    stop: threading.Event | None = None,
) -> TrainResult:
    """Fine-tune `base`. If `folder` holds a checkpoint or the result of the same run, resume or return it.

    Args:
        val_set: Selects the epoch to keep; see `is_significantly_worse`. Without it, the last epoch is kept.
        folder: Directory for checkpoints and the fine-tuned weights.
        min_class_size: The labels of classes with fewer training samples are ignored.
        on_start: Called before the first step, unless the folder has the finished training.
        on_epoch: Called after each epoch, and after its checkpoint if it has one.
        on_step: Called after each step with the completed and the total number of steps.
        stop: When set, training stops before the next step.

    Raises:
        Interrupted: `stop` was set. The same call resumes at the same step.
        GpuBusy: The same call resumes from the last checkpoint.
    """
    if len(train_set) < 2:
        raise DataError(f"{len(train_set)} training images", remedy="provide at least two, and ideally a few hundred")
    device = choose_device(settings.device)
    world_size = min(count_processes(settings, device), len(train_set) // 2)
    labels = torch.from_numpy(mask_rare_classes(train_set.labels.numpy(), len(base.classes), min_class_size))
    run = TrainingRun(
        base=base,
        images=train_set.images,
        labels=labels,
        val_images=val_set.images if val_set else train_set.images[:0],
        val_labels=val_set.labels if val_set else labels[:0],
        settings=_resolve_settings(settings, base, train_set.case_sizes, world_size),
        folder=folder,
        case_sizes=train_set.case_sizes,
        val_case_sizes=val_set.case_sizes if val_set else (),
        min_steps=settings.min_steps(base.recipe),
    )
    fingerprint = run.fingerprint()
    previous_result = _load_result(run, fingerprint)
    if previous_result is not None:
        return previous_result

    on_start(run.schedule)
    warn_if_slow(
        "the whole training", training_cost(base, run.schedule, len(run.images)), base, device, settings.precision
    )
    stop = stop or threading.Event()
    # Checkpoints are specific to the hardware: with float16, they include the state of the gradient scaler.
    # All CPUs share one key, so that a Pod can resume on another kind of CPU.
    key_dtype = torch.float32 if device.type == "cpu" else training_dtype(device, base, settings.precision)
    checkpoint_key = f"{fingerprint} {key_dtype} {world_size}"
    if world_size > 1:
        release_gpu_memory()
        state = fit_distributed(run, checkpoint_key, on_epoch=on_epoch, on_step=on_step, stop=stop)
    else:
        state = fit(run, checkpoint_key, DistributedContext(device), on_epoch=on_epoch, on_step=on_step, stop=stop)
    return _finalize(run, fingerprint, state, device)


def _resolve_settings(
    settings: TrainSettings, base: BaseModelFolder, case_sizes: CaseSizes, world_size: int
) -> TrainSettings:
    """Fill in the defaults of the base model's recipe, and apply its limits."""
    if settings.learning_rate > base.recipe.max_learning_rate:
        logger.warning(
            "training.learning_rate is %g, above the limit of the base model %s: training with %g; "
            "remove the setting to use the default, %g",
            settings.learning_rate,
            base.name,
            base.recipe.max_learning_rate,
            base.recipe.learning_rate,
        )
    settings = settings.with_recipe_defaults(base.recipe).with_case_batch_size(case_sizes)
    return settings.model_copy(update={"processes": world_size})


def _finalize(run: TrainingRun, fingerprint: str, state: TrainingState, device: torch.device) -> TrainResult:
    """Validate the model of the best epoch, write the result, and delete the checkpoint."""
    weights_path = run.folder / TUNED_WEIGHTS_FILE
    model = build_model(run.base).to(device)
    load_weights(model, run.base, run.folder / BEST_WEIGHTS_FILE)
    (run.folder / RESULT_FILE).unlink(missing_ok=True)  # An earlier run's result must never describe the new weights.
    link_or_copy(run.folder / BEST_WEIGHTS_FILE, weights_path)

    dtype = feature_dtype(device, run.base, run.settings.precision)
    outputs = run_inference(model, run.base, run.val_images, case_sizes=run.val_case_sizes, device=device, dtype=dtype)
    labelled_samples, _ = known_labels(run.labels.numpy())
    record = {
        "key": fingerprint,
        "epoch": state.best,
        "images": len(np.unique(labelled_samples)),
        "validation": outputs.confusion(run.val_labels).tolist(),
        "history": state.history,
        "weights_sha256": sha256_file(weights_path),
    }
    write_json(run.folder / RESULT_FILE, record)
    for name in (CHECKPOINT_FILE, BEST_WEIGHTS_FILE):
        (run.folder / name).unlink(missing_ok=True)
    return _parse_result(run, record)


def _load_result(run: TrainingRun, fingerprint: str) -> TrainResult | None:
    """Load the result of an earlier run with this fingerprint. Return None if it is missing or corrupt."""
    weights_path = run.folder / TUNED_WEIGHTS_FILE
    try:
        record = json.loads((run.folder / RESULT_FILE).read_bytes())
        if record["key"] != fingerprint:
            return None
        run.base.open_weights(weights_path).close()
        if record["weights_sha256"] != sha256_file(weights_path):
            raise WrongLayout(f"{weights_path} does not match its checksum", remedy="train again")
        return _parse_result(run, record)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, WrongLayout) as error:
        logger.warning("training again, because the previous result is corrupt (%s)", error)
        return None


def _parse_result(run: TrainingRun, record: Mapping[str, Any]) -> TrainResult:
    return TrainResult(
        weights=run.folder / TUNED_WEIGHTS_FILE,
        epoch=record["epoch"],
        num_samples=record["images"],
        validation=np.array(record["validation"], dtype=np.int64),
        history=tuple(EpochReport(**report) for report in record["history"]),
        epochs=run.settings.epochs,
        steps=run.schedule.total_steps,
        learning_rate=run.settings.learning_rate,
    )
