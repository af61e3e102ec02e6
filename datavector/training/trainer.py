"""Resumable, deterministic fine-tuning loop.

Every random number is derived from the seed and the epoch, step or sample index, never from earlier RNG state. A run
that is interrupted at any step and resumed therefore produces bit-identical weights.

A sample is one image or one case. The images of a case are stored consecutively.

`train` calls `fit`, directly or in each process of `distributed`, and then records the result.

Tests: tests/datavector/training/test_train.py, tests/datavector/training/test_full_fine_tuning.py.
"""

import hashlib
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property, partial
from itertools import accumulate
from pathlib import Path
from typing import IO, Any

import numpy as np
import torch
from torch import distributed, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn import functional
from torch.utils.checkpoint import checkpoint as recompute_in_backward

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import write_tensors
from datavector.backbones.factory import build_model, export_tensors, log_mean_exp_pool, preprocess, set_training_mode
from datavector.errors import ArtifactError, DataVectorError, Interrupted
from datavector.evaluation.classification import Confusion, accuracy, balanced_accuracy
from datavector.head.case_pooling import CaseSizes
from datavector.labels import UNKNOWN, count_labels, keep_classes
from datavector.training.augment import augment_batch, derive_seed, sample_augmentation_params
from datavector.training.cpu_allocator import reuse_freed_memory
from datavector.training.determinism import deterministic_kernels, forked_generators, seed_generators
from datavector.training.device import is_out_of_host_memory, move_model, to_device, translate_device_errors
from datavector.training.inference import run_inference
from datavector.training.lr_schedule import Batch, BatchSchedule, parameter_groups
from datavector.training.precision import autocast, training_dtype
from datavector.training.settings import TrainSettings
from datavector.utils.console import ProgressCallback
from datavector.utils.fs import atomic_write, canonical_json, sha256_file
from datavector.utils.paths import exists

logger = logging.getLogger(__name__)

CHECKPOINT_FORMAT = "datavector-training/1"
CHECKPOINT_FILE = "checkpoint.pt"
BEST_WEIGHTS_FILE = "best.safetensors"
RESUME_REMEDY = "start it again to go on"
# A checkpoint has three copies of the weights. Writing a large one can take longer than an epoch of a small hospital.
LARGE_WEIGHTS_BYTES = 32 << 20
LARGE_CHECKPOINT_INTERVAL_SECONDS = 60.0

# Approximate number of images per forward pass when a batch of cases is split for gradient accumulation.
MICRO_BATCH_IMAGES = 64
MAX_IMAGES_IN_GRAPH = 16  # Training on cases keeps the activations of at most this many images.
# In float16, a step whose scaled gradients overflow is skipped, and the scale is halved. The first steps are repeated
# instead, or a short training could consist of skipped steps alone. Finding that out makes the host wait for the GPU.
LOSS_SCALE_CALIBRATION_STEPS = 10
# Pseudo-count that keeps the log prior of an absent class finite. It must stay tiny: with 0.5, training suppresses
# absent classes, and the merged model drops from 0.758 to 0.676 under label skew.
PRIOR_PSEUDO_COUNT = 1e-9


@dataclass(frozen=True)
class EpochReport:
    """Metrics of one epoch. Validation metrics are NaN without a validation set.

    The field names are stored in checkpoints and in `result.json`. Do not rename them.
    """

    epoch: int  # 1-based
    epochs: int
    train_loss: float
    val_loss: float
    val_accuracy: float
    val_balanced_accuracy: float
    learning_rate: float  # at the epoch's last step, before the factors of the parameter groups
    images_per_second: float


@dataclass
class TrainingState:
    """Position of a run. The field names are stored in checkpoints. Do not rename them.

    Attributes:
        epoch: Number of completed epochs.
        step: Number of completed steps in the current epoch.
        loss: Sum of the losses of those steps.
        best: 1-based epoch whose weights are kept; see `is_significantly_worse`.
        best_score: Highest validation balanced accuracy so far.
        history: One `EpochReport`, as a dict, per completed epoch.
    """

    epoch: int = 0
    step: int = 0
    loss: float = 0.0
    best: int = 0
    best_score: float = 0.0
    history: list[dict[str, Any]] = field(default_factory=list)

    def add_losses(self, losses: list[torch.Tensor]) -> None:
        """Add the losses of some steps one by one, so that the sum does not depend on where a run was resumed."""
        for loss in torch.stack(losses).tolist() if losses else ():
            self.loss += loss


@dataclass(frozen=True)
class TrainingRun:
    """Inputs of one fine-tuning run.

    Attributes:
        base: Model to fine-tune.
        images: uint8 pixels `(num_images, 3, size, size)`.
        labels: int64. Multi-class: class indices `(num_samples,)`. Multi-label: 0 or 1 `(num_samples, num_findings)`.
            Missing labels are `UNKNOWN`.
        val_images: Validation images, in the format of `images`. May be empty.
        val_labels: Validation labels, in the format of `labels`.
        settings: Hyperparameters.
        folder: Checkpoint directory.
        case_sizes: Number of images in each training case. Empty if every image has its own label.
        val_case_sizes: Number of images in each validation case.
        min_steps: Minimum number of optimizer steps. Epochs on a small dataset are lengthened to reach it.
    """

    base: BaseModelFolder
    images: torch.Tensor
    labels: torch.Tensor
    val_images: torch.Tensor
    val_labels: torch.Tensor
    settings: TrainSettings
    folder: Path
    case_sizes: CaseSizes = ()
    val_case_sizes: CaseSizes = ()
    min_steps: int = 0

    @property
    def schedule(self) -> BatchSchedule:
        return BatchSchedule(len(self.labels), self.settings, self.min_steps)

    @property
    def selects_epoch(self) -> bool:
        """False if the last epoch is kept in any case, for lack of a validation set."""
        return len(self.val_labels) > 0

    @cached_property
    def case_offsets(self) -> Sequence[int]:
        """Case `i` is `images[case_offsets[i] : case_offsets[i + 1]]`."""
        return [0, *accumulate(self.case_sizes)]

    def fingerprint(self) -> str:
        """Hash all inputs that affect the result, except the hardware. This reads every image, so call it once."""
        hashed_fields = TrainSettings.model_fields.keys() - {"device", "processes"}
        hyperparameters = self.settings.model_dump(include=hashed_fields)
        hyperparameters["min_steps"] = self.min_steps

        header: list[Any] = [CHECKPOINT_FORMAT, self.base.digest]
        if self.base.start:
            header.append(sha256_file(self.base.start))
        header += [hyperparameters, self.images.shape, self.val_images.shape]
        if self.case_sizes:
            header += [self.case_sizes, self.val_case_sizes]

        digest = hashlib.sha256(canonical_json(header))
        for tensor in (self.labels, self.val_labels, self.images, self.val_images):
            for chunk in torch.split(tensor, 256):
                digest.update(np.ascontiguousarray(chunk.numpy()).data)
        return digest.hexdigest()


@dataclass(frozen=True)
class DistributedContext:
    """This process's device and rank in a data-parallel run. Every method is a collective: all ranks must call it."""

    device: torch.device
    rank: int = 0
    world_size: int = 1

    def all_reduce_mean(self, tensors: Sequence[torch.Tensor]) -> None:
        """Average tensors across ranks, in place. A non-finite value on one rank propagates to all.

        DistributedDataParallel is not used because it rebuilds its gradient buckets after the first step, so a resumed
        run would round differently. Here, one all-reduce covers all tensors, always in the same order.
        """
        if self.world_size == 1:
            return
        flat = torch.cat([tensor.flatten() for tensor in tensors])
        distributed.all_reduce(flat)
        flat /= self.world_size
        means = torch.split(flat, [tensor.numel() for tensor in tensors])
        for tensor, mean in zip(tensors, means, strict=True):
            tensor.copy_(mean.view(tensor.shape))

    def all_gather_rows(self, shard: torch.Tensor, offset: int, total_rows: int) -> torch.Tensor:
        """Assemble a tensor from the row shards of all ranks. This rank's shard starts at row `offset`."""
        if self.world_size == 1:
            return shard
        gathered = torch.zeros((total_rows, *shard.shape[1:]), device=self.device)
        gathered[offset : offset + len(shard)] = shard.to(self.device)
        distributed.all_reduce(gathered)
        return gathered.cpu()

    def any_rank(self, condition: bool) -> bool:
        """Return whether `condition` is true on at least one rank."""
        if self.world_size == 1:
            return condition
        count = torch.tensor(float(condition), device=self.device)
        distributed.all_reduce(count)
        return bool(count.item())

    def run_on_rank_zero(self, action: Callable[[], None]) -> None:
        """Run `action` on rank 0. If it raises a `DataVectorError`, raise on every rank so that none deadlocks."""
        failure: DataVectorError | None = None
        if self.rank == 0:
            try:
                action()
            except DataVectorError as error:
                failure = error
        if self.any_rank(failure is not None):
            raise failure or DataVectorError("the training process of rank 0 failed", remedy="see its error message")


@translate_device_errors()
def fit(
    run: TrainingRun,
    checkpoint_key: str,
    context: DistributedContext,
    *,
    on_epoch: Callable[[EpochReport], None],
    on_step: ProgressCallback,
    stop: threading.Event,
) -> TrainingState:
    """Train to the last epoch, resuming from the checkpoint in `run.folder` if it matches.

    Writes the selected epoch's weights to `BEST_WEIGHTS_FILE` and the resumable state to `CHECKPOINT_FILE`.

    Args:
        run: Model, data and hyperparameters.
        checkpoint_key: Identifies the run. A checkpoint with a different key is ignored and overwritten.
        context: Device and rank of this process.
        on_epoch: Called after each epoch, and after its checkpoint if it has one.
        on_step: Called after each optimizer step with the completed and the total number of steps.
        stop: When set, a checkpoint is saved and training stops before the next step.

    Returns:
        The state after the last epoch.

    Raises:
        Interrupted: `stop` was set. Calling `fit` again resumes at the same step.
        ArtifactError: The loss is not finite.
    """
    trainer = _Trainer(run, checkpoint_key, context)
    trainer.restore_checkpoint()
    with deterministic_kernels(trainer.model, context.device), forked_generators(context.device), reuse_freed_memory():
        while trainer.state.epoch < run.settings.epochs:
            for batch in trainer.begin_epoch():
                trainer.raise_if_stopped(stop)
                while not trainer.try_step(batch):
                    continue
                on_step(trainer.global_step, trainer.schedule.total_steps)
            report = trainer.evaluate_epoch()
            trainer.finish_epoch(report)
            on_epoch(report)
    return trainer.state


class _Trainer:
    """Model, optimizer and progress of one call to `fit`."""

    def __init__(self, run: TrainingRun, checkpoint_key: str, context: DistributedContext) -> None:
        self.run = run
        self.checkpoint_key = checkpoint_key
        self.context = context
        self.settings = run.settings
        self.schedule = run.schedule
        self.device = context.device

        self.model = build_model(run.base)
        move_model(self.model, self.device)
        self.param_groups = parameter_groups(self.model, run.base, self.settings.weight_decay)
        self.optimizer = torch.optim.AdamW(
            [{"params": group.parameters, "weight_decay": group.weight_decay} for group in self.param_groups],
            lr=self.settings.learning_rate,
            fused=True,
        )
        self.trainable_params = [param for group in self.param_groups for param in group.parameters]
        self.dtype = training_dtype(self.device, run.base, self.settings.precision)
        self.grad_scaler = GradScaler(self.device.type, enabled=self.dtype is torch.float16)
        self.log_prior = class_log_prior(run.labels, len(run.base.classes)).to(self.device)
        self.state = TrainingState()
        self.checkpoint_time = time.monotonic()

    @property
    def global_step(self) -> int:
        return self.state.epoch * self.schedule.steps_per_epoch + self.state.step

    def begin_epoch(self) -> Sequence[Batch]:
        """Return the remaining batches of the current epoch."""
        self.start_time = time.monotonic()
        self.losses: list[torch.Tensor] = []  # They stay on the device: reading each back would synchronize the GPU.
        self.num_images = 0  # This rank's, times the world size.
        set_training_mode(self.model)
        return self.schedule.batches(self.state.epoch)[self.state.step :]

    def raise_if_stopped(self, stop: threading.Event) -> None:
        """Save a checkpoint and raise Interrupted, if any rank is to stop."""
        if self.context.any_rank(stop.is_set()):
            self.state.add_losses(self.losses)
            self.context.run_on_rank_zero(self._write_checkpoint)
            message = f"training stopped in epoch {self.state.epoch + 1} of {self.settings.epochs}"
            raise Interrupted(message, remedy=RESUME_REMEDY)

    def evaluate_epoch(self) -> EpochReport:
        """Check the training loss after the epoch's last step, and validate."""
        state = self.state
        state.add_losses(self.losses)
        if not math.isfinite(state.loss):
            remedy = "lower learning_rate and train again"
            if self.dtype is torch.float16:
                remedy = f"the network may overflow in float16: set training.precision = 'float32'; else {remedy}"
            raise ArtifactError(f"training diverged in epoch {state.epoch + 1}", remedy=remedy)

        confusion, val_loss = self._validate()
        return EpochReport(
            epoch=state.epoch + 1,
            epochs=self.settings.epochs,
            train_loss=state.loss / self.schedule.steps_per_epoch,
            val_loss=val_loss,
            val_accuracy=accuracy(confusion),
            val_balanced_accuracy=balanced_accuracy(confusion),
            learning_rate=self.schedule.learning_rate(self.global_step - 1),
            images_per_second=self.num_images / (time.monotonic() - self.start_time),
        )

    def finish_epoch(self, report: EpochReport) -> None:
        """Record the epoch, decide whether to keep its weights, and save a checkpoint if one is due."""
        state = self.state
        score = report.val_balanced_accuracy
        state.history.append(asdict(report))
        state.best_score = max(state.best_score, score)  # In this argument order, a NaN score is ignored.
        is_best = not is_significantly_worse(score, state.best_score, len(self.run.val_labels))
        if is_best:
            state.best = report.epoch
        state.epoch = report.epoch
        state.step = 0
        state.loss = 0.0
        self.context.run_on_rank_zero(partial(self._save_epoch, is_best=is_best))

    def restore_checkpoint(self) -> None:
        """Load the matching checkpoint, if there is one."""
        checkpoint = _load_checkpoint(self.run, self.checkpoint_key)
        if checkpoint is None:
            if exists(self.run.folder / CHECKPOINT_FILE):  # Another run's must not stay beside this run's weights.
                self.checkpoint_time = -math.inf
            return
        # Frozen tensors are not saved. The network's own state dict has metadata, without which MNASNet cannot load it.
        state_dict = self.model.state_dict()
        state_dict.update(checkpoint["network"])
        self.model.load_state_dict(state_dict)
        self.optimizer.load_state_dict(checkpoint["optimizer"])
        self.grad_scaler.load_state_dict(checkpoint["scaler"])
        self.state = TrainingState(**checkpoint["progress"])

    def _save_epoch(self, *, is_best: bool) -> None:
        run = self.run
        is_last = self.state.epoch == self.settings.epochs
        if is_best and (is_last or run.selects_epoch):
            write_weights(run.folder / BEST_WEIGHTS_FILE, run.base, self.model)
        is_due = time.monotonic() - self.checkpoint_time >= LARGE_CHECKPOINT_INTERVAL_SECONDS
        if is_due or run.base.trainable_layout.size < LARGE_WEIGHTS_BYTES:
            self._write_checkpoint()

    def _write_checkpoint(self) -> None:
        base = self.run.base
        checkpoint = {
            "format": CHECKPOINT_FORMAT,
            "key": self.checkpoint_key,
            "progress": asdict(self.state),
            "network": {name: tensor for name, tensor in self.model.state_dict().items() if base.is_trainable(name)},
            "optimizer": self.optimizer.state_dict(),
            "scaler": self.grad_scaler.state_dict(),
        }
        with atomic_write(self.run.folder / CHECKPOINT_FILE, mode=0o600) as file:
            torch_save(checkpoint, file)
        self.checkpoint_time = time.monotonic()

    def try_step(self, batch: Batch) -> bool:
        """Take one optimizer step on a global batch. Return False if it was skipped, and is to be repeated."""
        is_calibrating = self.global_step < LOSS_SCALE_CALIBRATION_STEPS
        scale = self.grad_scaler.get_scale() if is_calibrating else 1  # Also 1 unless training is in float16.
        run = self.run
        context = self.context
        lr = self.schedule.learning_rate(self.global_step)
        for optimizer_group, group in zip(self.optimizer.param_groups, self.param_groups, strict=True):
            optimizer_group["lr"] = lr * group.lr_scale
        seed = derive_seed(self.settings.seed, "step", self.state.epoch, self.state.step, context.rank)
        seed_generators(seed, self.device)  # For dropout and patch dropout.
        self.optimizer.zero_grad(set_to_none=True)

        local_batch = batch.indices[context.rank :: context.world_size]
        num_labels = (run.labels[local_batch] != UNKNOWN).sum()
        loss = torch.zeros((), device=self.device)
        num_images = 0
        for indices in _micro_batches(local_batch, run.case_sizes):
            images, case_sizes = _load_batch(run, indices, batch.data_pass, self.device)
            logits = forward_logits(self.model, run.base, images, case_sizes, self.dtype)
            labels = to_device(run.labels[indices], self.device)
            micro_loss = masked_cross_entropy(logits + self.log_prior, labels, num_labels)
            self.grad_scaler.scale(micro_loss).backward()  # type: ignore[no-untyped-call]
            loss += micro_loss.detach()
            num_images += context.world_size * len(images)

        gradients = [param.grad for param in self.trainable_params if param.grad is not None]
        context.all_reduce_mean([loss, *gradients])
        if run.base.recipe.max_gradient_norm:
            self.grad_scaler.unscale_(self.optimizer)
            nn.utils.clip_grad_norm_(self.trainable_params, run.base.recipe.max_gradient_norm)
        self.grad_scaler.step(self.optimizer)
        self.grad_scaler.update()
        if scale > 1 and self.grad_scaler.get_scale() < scale:  # The gradients have overflowed.
            return False
        self.losses.append(loss)
        self.num_images += num_images
        self.state.step += 1
        return True

    def _validate(self) -> tuple[Confusion, float]:
        """Evaluate on the validation set, sharded across ranks.

        Returns:
            The confusion matrix over all classes, and the loss over the classes that occur in the training labels.
        """
        run = self.run
        context = self.context
        num_classes = len(run.base.classes)
        num_samples = len(run.val_labels)
        if num_samples == 0:
            return np.zeros((num_classes, num_classes), dtype=np.int64), math.nan

        start = num_samples * context.rank // context.world_size
        end = num_samples * (context.rank + 1) // context.world_size
        case_sizes = run.val_case_sizes
        if case_sizes:
            images = run.val_images[sum(case_sizes[:start]) : sum(case_sizes[:end])]
        else:
            images = run.val_images[start:end]
        outputs = run_inference(
            self.model, run.base, images, case_sizes=case_sizes[start:end], device=self.device, dtype=self.dtype
        )
        outputs = replace(outputs, logits=context.all_gather_rows(outputs.logits, start, num_samples))

        is_trained_class = count_labels(run.labels.numpy(), num_classes) > 0
        labels = torch.from_numpy(keep_classes(run.val_labels.numpy(), is_trained_class))
        loss = masked_cross_entropy(outputs.logits + self.log_prior.cpu(), labels)
        return outputs.confusion(run.val_labels), float(loss)


# --- Model -------------------------------------------------------------------------------------------------------


def forward_logits(
    model: nn.Module, base: BaseModelFolder, images: torch.Tensor, case_sizes: CaseSizes, dtype: torch.dtype
) -> torch.Tensor:
    """Run a forward pass under autocast and pool the image logits of each case.

    Returns:
        float32 logits `(num_samples, num_classes)`.
    """

    def forward(chunk: torch.Tensor) -> torch.Tensor:
        with autocast(images.device, dtype):
            chunk_logits: torch.Tensor = model(preprocess(chunk, base.input))
        return chunk_logits.float()

    if not case_sizes:
        return forward(images)
    if len(images) > MAX_IMAGES_IN_GRAPH:
        # Activation checkpointing: the backward pass recomputes one chunk at a time, whatever the size of a case.
        chunks = torch.split(images, MAX_IMAGES_IN_GRAPH)
        logits = torch.cat([recompute_in_backward(forward, chunk, use_reentrant=False) for chunk in chunks])
    else:
        logits = forward(images)
    if base.classes.is_multilabel:
        # Multi-label columns are (absent, present) pairs. Pool the log-odds of each pair, not the raw logits.
        logits = logits - logits[:, ::2].repeat_interleave(2, dim=1)
    return torch.cat([log_mean_exp_pool(case_logits) for case_logits in torch.split(logits, list(case_sizes))])


# --- Batches -----------------------------------------------------------------------------------------------------


def _micro_batches(indices: Sequence[int], case_sizes: CaseSizes) -> Iterator[Sequence[int]]:
    """Split a batch of cases for gradient accumulation."""
    num_splits = 1
    if case_sizes:
        num_images = sum(case_sizes[index] for index in indices)
        num_splits = max(num_images // MICRO_BATCH_IMAGES, 1)
    for split in np.array_split(indices, min(num_splits, len(indices))):
        yield split.tolist()


def _load_batch(
    run: TrainingRun, indices: Sequence[int], data_pass: int, device: torch.device
) -> tuple[torch.Tensor, CaseSizes]:
    """Move the images of the given samples to the device and augment them.

    Returns:
        The images, and the number of images in each case (empty without cases).
    """
    case_sizes: CaseSizes = ()
    if run.case_sizes:
        offsets = run.case_offsets
        case_sizes = tuple(run.case_sizes[index] for index in indices)
        images = torch.cat([run.images[offsets[index] : offsets[index + 1]] for index in indices])
    else:
        images = run.images.index_select(0, torch.as_tensor(indices))  # five times as fast as indexing
    images = to_device(images, device)

    params = sample_augmentation_params(run.settings.seed, data_pass, indices)
    if case_sizes:  # All images of a case get the same transform.
        params = params.repeat_interleave(torch.tensor(case_sizes), dim=0)
    augmented = augment_batch(images, to_device(params, device), run.base.input.mirror, run.base.recipe.augmentation)
    return augmented, case_sizes


# --- Loss and model selection ------------------------------------------------------------------------------------


def masked_cross_entropy(
    logits: torch.Tensor, labels: torch.Tensor, num_labels: torch.Tensor | None = None
) -> torch.Tensor:
    """Compute the mean cross-entropy over all labels other than `UNKNOWN`, or 0 if there are none.

    Args:
        logits: float32 `(num_samples, num_classes)`. Multi-label models have two columns per finding.
        labels: `(num_samples,)` for multi-class, `(num_samples, num_findings)` for multi-label.
        num_labels: Denominator of the mean. With gradient accumulation, pass the count for the whole batch.
    """
    if labels.ndim != 1:
        logits = logits.view(-1, 2)
    if num_labels is None:
        num_labels = (labels != UNKNOWN).sum()
    total = functional.cross_entropy(logits, labels.view(-1), ignore_index=UNKNOWN, reduction="sum")
    return total / num_labels.clamp(min=1)


def class_log_prior(labels: torch.Tensor, num_classes: int) -> torch.Tensor:
    """Compute the log class frequencies for logit adjustment (arXiv 2007.07314).

    Adding them to the logits during training compensates for class imbalance.

    Returns:
        Finite float32 values `(num_classes,)`.
    """
    counts = torch.from_numpy(count_labels(labels.numpy(), num_classes)).double() + PRIOR_PSEUDO_COUNT
    return (counts / counts.sum()).log().float()


def is_significantly_worse(score: float, best_score: float, num_samples: int) -> bool:
    """Return whether a balanced accuracy is more than two standard errors below the best one.

    The latest epoch, whose learning rate was the lowest, is kept unless this is true: small validation sets are too
    noisy to select on. With 18 validation images per hospital and label skew, the merged model reaches 0.758 with this
    rule, and 0.699 if every hospital keeps the epoch with the lowest validation loss.
    """
    if num_samples == 0:
        return False
    # Shrink towards 0.5, as Agresti and Coull do, so that a perfect score still has a positive standard error.
    proportion = (best_score * num_samples + 1) / (num_samples + 2)
    standard_error = math.sqrt(proportion * (1 - proportion) / num_samples)
    return best_score - score > 2 * standard_error


# --- Files -------------------------------------------------------------------------------------------------------


def write_weights(path: Path, base: BaseModelFolder, model: nn.Module) -> None:
    """Write the model's trainable tensors as a safetensors file that only its owner can read."""
    tensors = export_tensors(model)
    layout = base.trainable_layout
    write_tensors(path, layout, (tensors[spec.name] for spec in layout.tensors), mode=0o600)


def torch_save(content: object, file: IO[bytes]) -> None:
    """Call `torch.save`, but re-raise the `OSError` (such as a full disk) that torch wraps in a `RuntimeError`."""
    try:
        torch.save(content, file)
    except RuntimeError as error:
        if isinstance(error.__context__, OSError):
            raise error.__context__ from None
        raise


def _load_checkpoint(run: TrainingRun, checkpoint_key: str) -> dict[str, Any] | None:
    """Load the checkpoint onto the CPU.

    I/O errors and out-of-memory errors propagate, so that a transient fault never discards a valid checkpoint.

    Returns:
        None if the checkpoint is missing, corrupt or from another run, or if the best epoch's weights are unusable.
    """
    path = run.folder / CHECKPOINT_FILE
    try:
        with path.open("rb") as file:
            checkpoint = torch.load(file, map_location="cpu", weights_only=True)
        best_epoch = checkpoint["progress"]["best"]
        if best_epoch and (run.selects_epoch or best_epoch == run.settings.epochs):
            run.base.open_weights(run.folder / BEST_WEIGHTS_FILE).close()
    except FileNotFoundError:
        return None
    except OSError, MemoryError:
        raise
    except Exception as error:  # Unpickling corrupt data can raise almost any exception.
        if is_out_of_host_memory(error):
            raise
        logger.warning("training starts from the beginning: the checkpoint %s is corrupt (%r)", path, error)
        return None

    if not isinstance(checkpoint, dict):
        return None
    if checkpoint.get("format") != CHECKPOINT_FORMAT or checkpoint.get("key") != checkpoint_key:
        logger.warning(
            "training starts from the beginning: the checkpoint is of other images or settings, of another precision, "
            "or of another number of processes"
        )
        return None
    return checkpoint
