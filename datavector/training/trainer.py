"""The training loop: `fit`, and its checkpoints.

Everything random is drawn from the seed and the number of the epoch, step or image, never from what was drawn before.
So a training that is stopped anywhere and started again gives the same bits as one that was not.
"""

from __future__ import annotations

import hashlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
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
from torchvision.models import VisionTransformer

from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import write_tensors
from datavector.backbones.factory import build, export_tensors, preprocess, soft_maximum
from datavector.case_pooling import Sizes
from datavector.errors import ArtifactError, DataVectorError, Interrupted
from datavector.evaluation.classification import Confusion, accuracy, balanced_accuracy
from datavector.labels import UNKNOWN, count_labels, keep_classes
from datavector.training.augment import change, draw, seed_from
from datavector.training.device import in_words, precision_of, send
from datavector.training.inference import run_inference
from datavector.training.lr_schedule import Schedule, learning_rate, parameter_groups
from datavector.training.settings import TrainSettings
from datavector.utils.console import Progress
from datavector.utils.fs import atomic_write, canonical_json, sha256_file

CHECKPOINT_FORMAT = "datavector-training/1"
CHECKPOINT, BEST = "checkpoint.pt", "best.safetensors"
TOGETHER = 64  # pictures of cases that pass through the network together: more would only take memory
# Added to each class's number of images, so that the logarithm is finite for a class without any. With half an image
# instead, training pushes absent classes down, which costs the merged model 8 points under label skew (.758 -> .676).
SMOOTHING = 1e-9


@dataclass(frozen=True)
class EpochReport:
    """The figures of one epoch. Those of validation are NaN without validation images."""

    epoch: int  # 1 for the first
    epochs: int
    train_loss: float
    val_loss: float
    val_accuracy: float
    val_balanced_accuracy: float
    learning_rate: float
    images_per_second: float


@dataclass(frozen=True)
class Job:
    """Everything that a training depends on.

    Attributes:
        images, val_images: uint8, shape (images, 3, size, size); or the frozen layers' output for them, float16, shape
            (images, tokens, width).
        labels, val_labels: int64, as `datavector.labels.Labels`.
        folder: for checkpoints.
        sizes, val_sizes: as in `datavector.data.Decoded`.
        min_steps: of the whole training; see `Schedule`.
        starting_head: tensors that replace the network's head before the first step. They follow from the rest.
    """

    base: BaseModel
    images: torch.Tensor
    labels: torch.Tensor
    val_images: torch.Tensor
    val_labels: torch.Tensor
    settings: TrainSettings
    folder: Path
    sizes: Sizes = ()
    val_sizes: Sizes = ()
    min_steps: int = 0
    starting_head: Mapping[str, torch.Tensor] = field(default_factory=dict)

    @property
    def schedule(self) -> Schedule:
        return Schedule(len(self.labels), self.settings, self.min_steps)

    @cached_property
    def starts(self) -> Sequence[int]:
        """The place of each case's first image."""
        return [0, *accumulate(self.sizes)]

    def key(self) -> str:
        """A digest of everything that changes the result, except the machine. It takes all images: compute it once."""
        fields = TrainSettings.model_fields.keys() - {"workers", "device", "processes"}
        relevant = self.settings.model_dump(include=fields) | {"label_adjust": 1.0}  # which was a setting once
        if self.min_steps:
            relevant["min_steps"] = self.min_steps
        shapes: list[Sizes] = [self.images.shape, self.val_images.shape]
        shapes += [self.sizes, self.val_sizes] if self.sizes else []
        start = [sha256_file(self.base.start)] if self.base.start else []
        digest = hashlib.sha256(canonical_json([CHECKPOINT_FORMAT, self.base.digest, *start, relevant, *shapes]))
        for tensor in (self.labels, self.val_labels, self.images, self.val_images):
            for part in torch.split(tensor, 256):
                digest.update(np.ascontiguousarray(part.numpy()).data)
        return digest.hexdigest()


@dataclass
class TrainingState:
    """The progress of a training: `epoch` epochs are done, and `step` steps of the next one."""

    epoch: int = 0
    step: int = 0
    loss: float = 0.0  # sum over the steps of the current epoch
    best: int = 0  # the epoch to keep: see `clearly_worse`
    best_score: float = 0.0  # highest balanced accuracy on the validation images
    history: list[dict[str, Any]] = field(default_factory=list)  # an EpochReport for each epoch


@dataclass(frozen=True)
class Team:
    """One of the `world` processes of a training, and its device. All processes must call a method together."""

    device: torch.device
    rank: int = 0
    world: int = 1

    def average(self, tensors: Sequence[torch.Tensor]) -> None:
        """Replaces each tensor by its mean over all processes. An infinity in one process reaches all.

        DistributedDataParallel would sum tensors in groups that change after its first step. A resumed training would
        then round differently. Here one sum runs over all tensors, always in the same order.
        """
        if self.world == 1:
            return
        flat = torch.cat([tensor.flatten() for tensor in tensors])
        distributed.all_reduce(flat)
        flat /= self.world
        for tensor, mean in zip(tensors, torch.split(flat, [tensor.numel() for tensor in tensors]), strict=True):
            tensor.copy_(mean.view(tensor.shape))

    def join(self, rows: torch.Tensor, first: int, count: int) -> torch.Tensor:
        """All rows, of which each process has a part. This one's begin at `first`."""
        if self.world == 1:
            return rows
        every = torch.zeros((count, *rows.shape[1:]), device=self.device)
        every[first : first + len(rows)] = rows.to(self.device)
        distributed.all_reduce(every)
        return every.cpu()

    def any(self, condition: bool) -> bool:
        """True if a condition holds in any process."""
        if self.world == 1:
            return condition
        count = torch.tensor(float(condition), device=self.device)
        distributed.all_reduce(count)
        return bool(count.item())

    def write(self, action: Callable[[], None]) -> None:
        """Runs an action in the first process. If it fails there, all processes raise, so that none waits forever."""
        failure: DataVectorError | None = None
        if self.rank == 0:
            try:
                action()
            except DataVectorError as error:
                failure = error
        if self.any(failure is not None):
            raise failure or DataVectorError("the first training process could not write", remedy="see what it says")


@in_words()
def fit(
    job: Job, key: str, team: Team, *, on_epoch: Callable[[EpochReport], None], on_step: Progress, stop: threading.Event
) -> TrainingState:
    """Trains until the last epoch, from the checkpoint in `job.folder` if that has the same `key`.

    Leaves the kept epoch's weights in BEST, and everything that a resumed training needs in CHECKPOINT. The callbacks
    and `stop` are those of `train`.
    """
    settings, device = job.settings, team.device
    recipe = job.base.recipe
    model = build(job.base)
    _load_tensors(model, job.starting_head)
    be_deterministic(model, device)
    model = model.to(device)
    model = model.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # a third faster, on CPUs too
    if team.world > 1 and device.type == "cuda":
        model = nn.SyncBatchNorm.convert_sync_batchnorm(model)  # type: ignore[no-untyped-call]
    groups = parameter_groups(model, job.base, settings.weight_decay)
    optimizer = torch.optim.AdamW(
        [{"params": group.parameters, "weight_decay": group.weight_decay} for group in groups],
        lr=settings.learning_rate,
        fused=True,
    )
    learning = [parameter for group in groups for parameter in group.parameters]
    precision = precision_of(device)
    scaler = GradScaler(device.type, enabled=precision is torch.float16)
    log_prior = class_log_prior(job.labels, len(job.base.classes)).to(device)

    state = TrainingState()
    if (saved := _load_checkpoint(job, key)) is not None:
        _load_tensors(model, saved["network"])
        for group in saved["optimizer"]["param_groups"]:
            group["fused"] = True  # checkpoints of 0.12.0 and older say None
        optimizer.load_state_dict(saved["optimizer"])
        scaler.load_state_dict(saved["scaler"])
        state = TrainingState(**saved["progress"])

    def save(*, best: bool) -> None:
        if best:
            write_weights(job.folder / BEST, job.base, model)
        network = {name: tensor for name, tensor in model.state_dict().items() if job.base.is_trained(name)}
        parts = {"network": network, "optimizer": optimizer.state_dict(), "scaler": scaler.state_dict()}
        with atomic_write(job.folder / CHECKPOINT, mode=0o600) as file:
            save_file({"format": CHECKPOINT_FORMAT, "key": key, "progress": asdict(state), **parts}, file)

    steps = job.schedule.steps_per_epoch
    while state.epoch < settings.epochs:
        epoch, started = state.epoch, time.monotonic()
        total_loss, seen = torch.tensor(state.loss, dtype=torch.float64, device=device), 0
        model.train()
        for batch in job.schedule.batches(epoch)[state.step :]:
            if team.any(stop.is_set()):
                state.loss = total_loss.item()
                team.write(partial(save, best=False))
                raise Interrupted(
                    f"training stopped in epoch {epoch + 1} of {settings.epochs}", remedy="start it again to go on"
                )
            rate = learning_rate(epoch * steps + state.step, settings.epochs * steps, settings.learning_rate)
            for options, group in zip(optimizer.param_groups, groups, strict=True):
                options["lr"] = rate * group.rate_factor
            torch.manual_seed(seed_from(settings.seed, "step", epoch, state.step, team.rank))  # for dropout
            optimizer.zero_grad(set_to_none=True)
            own = batch.indices[team.rank :: team.world]
            loss, known = torch.zeros((), device=device), (job.labels[own] != UNKNOWN).sum()
            for chosen in _parts(own, job.sizes, team):
                images, sizes = _pictures(job, chosen, batch.data_pass, device)
                answers = answer(model, job.base, images, sizes, precision)
                part = loss_of(answers + log_prior, send(job.labels[chosen], device), known)
                scaler.scale(part).backward()  # type: ignore[no-untyped-call]
                loss += part.detach()
                seen += team.world * len(images)
            team.average([loss, *(each.grad for each in learning if each.grad is not None)])
            if recipe.max_gradient_norm:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(learning, recipe.max_gradient_norm)
            scaler.step(optimizer)
            scaler.update()
            total_loss += loss
            state.step += 1
            on_step(epoch * steps + state.step, settings.epochs * steps)
        if not total_loss.isfinite():
            raise ArtifactError(f"training diverged in epoch {epoch + 1}", remedy="lower learning_rate and train again")

        confusion, val_loss = _validate(model, job, log_prior, team, precision)
        report = EpochReport(
            epoch=epoch + 1,
            epochs=settings.epochs,
            train_loss=total_loss.item() / steps,
            val_loss=val_loss,
            val_accuracy=accuracy(confusion),
            val_balanced_accuracy=balanced_accuracy(confusion),
            learning_rate=rate,
            images_per_second=seen / (time.monotonic() - started),
        )
        state.history.append(asdict(report))
        state.best_score = max(state.best_score, report.val_balanced_accuracy)  # a NaN changes nothing
        if not clearly_worse(report.val_balanced_accuracy, state.best_score, len(job.val_labels)):
            state.best = epoch + 1
        state.epoch, state.step, state.loss = epoch + 1, 0, 0.0
        team.write(partial(save, best=state.best == state.epoch))
        on_epoch(report)
    return state


def _load_tensors(network: nn.Module, tensors: Mapping[str, torch.Tensor]) -> None:
    """Replace some of a network's tensors."""
    state = network.state_dict()  # it has the layers' versions, without which MNASNet loads nothing
    state.update(tensors)
    network.load_state_dict(state)


def be_deterministic(network: nn.Module, device: torch.device) -> None:
    """Makes a GPU give the same bits for the same input, at some cost of speed.

    torch's fused attention gives the same bits only if torch also refuses operations that cannot. Vision transformers
    have no such operation. Some other networks do, so there torch only warns.
    """
    if device.type == "cuda":
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.backends.cudnn.benchmark = False
        torch.use_deterministic_algorithms(True, warn_only=not isinstance(network, VisionTransformer))
        # Else each allocation is filled with NaN.
        torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]


def _parts(chosen: Sequence[int], sizes: Sizes, team: Team) -> Iterator[Sequence[int]]:
    """The parts of a step that pass through the network together.

    Several processes have one part each, as layers may wait there for those of the others.

    Args:
        chosen: the places of the step's labels.
        sizes: of all cases, or empty.
    """
    pictures = sum(sizes[place] for place in chosen) if sizes and team.world == 1 else 0
    for part in np.array_split(chosen, min(max(pictures // TOGETHER, 1), len(chosen))):
        yield part.tolist()


def _pictures(job: Job, chosen: Sequence[int], data_pass: int, device: torch.device) -> tuple[torch.Tensor, Sizes]:
    """The images with these labels, changed at random, on the device; and the number of images of each case.

    The output of frozen layers is left as it is.
    """
    sizes = tuple(job.sizes[place] for place in chosen) if job.sizes else ()
    if sizes:
        images = torch.cat([job.images[job.starts[place] :][: job.sizes[place]] for place in chosen])
    else:
        images = job.images[chosen]
    if images.dtype == torch.float16:
        return send(images, device), sizes
    draws = draw(job.settings.seed, data_pass, chosen)
    draws = draws.repeat_interleave(torch.tensor(sizes), dim=0) if sizes else draws  # images of a case change alike
    base = job.base
    return change(send(images, device), send(draws, device), base.input.mirror, base.recipe.augmentation), sizes


def answer(
    model: nn.Module, base: BaseModel, images: torch.Tensor, sizes: Sizes, precision: torch.dtype
) -> torch.Tensor:
    """The logits of a step in training, float32, for images on the network's device."""
    with torch.autocast(images.device.type, precision, enabled=precision is not torch.float32):
        logits = model(preprocess(images, base.input))
    return _of_cases(logits.float(), sizes, base)


def _of_cases(logits: torch.Tensor, sizes: Sizes, base: BaseModel) -> torch.Tensor:
    """The logits of cases from those of their pictures, or the logits as they are if each image has its own label."""
    if not sizes:
        return logits
    if base.classes.is_multilabel:  # what counts is the difference between "there" and "not there"
        logits = logits - logits[:, ::2].repeat_interleave(2, dim=1)
    return torch.cat([soft_maximum(each) for each in torch.split(logits, list(sizes))])


def loss_of(logits: torch.Tensor, labels: torch.Tensor, of: torch.Tensor | None = None) -> torch.Tensor:
    """The mean cross-entropy over the labels that are known; 0 if there are none.

    Args:
        logits: float32, shape (images, classes).
        labels: as in a Job.
        of: the number of known labels over which the mean is taken, if these are a part of them.
    """
    competing = logits if labels.ndim == 1 else logits.view(-1, 2)
    total = functional.cross_entropy(competing, labels.view(-1), ignore_index=UNKNOWN, reduction="sum")
    return total / ((labels != UNKNOWN).sum() if of is None else of).clamp(min=1)


def class_log_prior(labels: torch.Tensor, classes: int) -> torch.Tensor:
    """Logarithms of the class frequencies among the training images: float32, shape (classes,); always finite.

    They are added to the logits, so that a rare class is learnt like the others (logit adjustment, arXiv 2007.07314).
    """
    counts = torch.from_numpy(count_labels(labels.numpy(), classes)).double() + SMOOTHING
    return (counts / counts.sum()).log().float()


def clearly_worse(score: float, best: float, images: int) -> bool:
    """True if an epoch's balanced accuracy is more than two standard errors below the best one.

    Only then is the earlier epoch kept. With few validation images, the later epoch is the better guess, because its
    learning rate was lower: with 18 of them at each hospital and label skew, the merged model has .758 this way, and
    .699 if each hospital keeps the epoch of the lowest validation loss.
    """
    if not images:
        return False
    share = (best * images + 1) / (images + 2)  # Agresti and Coull: few images never give certainty
    return best - score > 2 * math.sqrt(share * (1 - share) / images)


def _validate(
    network: nn.Module, job: Job, log_prior: torch.Tensor, team: Team, precision: torch.dtype
) -> tuple[Confusion, float]:
    """Confusion matrix on the validation images, and training loss on those of the classes that teach.

    Each process asks about its share of them.
    """
    classes, sizes = len(job.base.classes), job.val_sizes
    if not len(job.val_labels):
        return np.zeros((classes, classes), dtype=np.int64), math.nan
    first, last = (len(job.val_labels) * rank // team.world for rank in (team.rank, team.rank + 1))
    images = job.val_images[sum(sizes[:first]) : sum(sizes[:last])] if sizes else job.val_images[first:last]
    with torch.autocast(team.device.type, precision, enabled=precision is not torch.float32):
        answers = run_inference(network, job.base, images, sizes=sizes[first:last], device=team.device)
    answers = replace(answers, logits=team.join(answers.logits, first, len(job.val_labels)))
    taught = count_labels(job.labels.numpy(), classes) > 0
    loss = loss_of(answers.logits + log_prior.cpu(), torch.from_numpy(keep_classes(job.val_labels.numpy(), taught)))
    return answers.confusion(job.val_labels), float(loss)


def write_weights(path: Path, base: BaseModel, network: nn.Module) -> None:
    tensors = export_tensors(network)
    layout = base.tuned_layout
    write_tensors(path, layout, (tensors[spec.name] for spec in layout.tensors), mode=0o600)


def save_file(content: object, file: IO[bytes]) -> None:
    """As torch.save, but raises errors of the operating system, such as a full disk, where torch has RuntimeError."""
    try:
        torch.save(content, file)
    except RuntimeError as error:
        if isinstance(error.__context__, OSError):
            raise error.__context__ from None
        raise


def _load_checkpoint(job: Job, key: str) -> dict[str, Any] | None:
    """The checkpoint with this key, on the CPU; None if it is absent, damaged, or of another training.

    Without the weights of the best epoch it does not count.
    """
    try:
        with (job.folder / CHECKPOINT).open("rb") as file:
            saved = torch.load(file, map_location="cpu", weights_only=True)
        if saved["progress"]["best"]:
            job.base.open_tuned(job.folder / BEST).close()
    except FileNotFoundError:
        return None
    except (OSError, MemoryError):
        raise
    except Exception as error:  # unpickling damaged or foreign bytes raises nearly anything
        if "can't allocate memory" in str(error):  # torch raises a plain RuntimeError
            raise
        return None
    fits = isinstance(saved, dict) and saved.get("format") == CHECKPOINT_FORMAT and saved.get("key") == key
    return saved if fits else None
