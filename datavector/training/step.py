"""One optimizer step: augmentation, forward and backward pass, and AdamW.

`trainer` loads each batch, and calls the step directly or through `cuda_graph`. For a graph's sake, all that differs
between steps arrives in tensors on the device, and nothing is read back.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.nn import functional
from torch.utils.checkpoint import checkpoint as recompute_in_backward

from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.factory import build_model, log_mean_exp_pool, preprocess
from datavector.head.case_pooling import CaseSizes
from datavector.labels import UNKNOWN, count_labels
from datavector.training.augment import augment_batch
from datavector.training.device import move_model
from datavector.training.lr_schedule import parameter_groups
from datavector.training.precision import autocast, training_dtype
from datavector.training.settings import TrainSettings

MAX_IMAGES_IN_GRAPH = 16  # Training on cases keeps the activations of at most this many images.
# Pseudo-count that keeps the log prior of an absent class finite. It must stay tiny: with 0.5, training suppresses
# absent classes, and the merged model drops from 0.758 to 0.676 under label skew.
PRIOR_PSEUDO_COUNT = 1e-9


class MicroBatch(NamedTuple):
    """The samples of one forward pass, on the training device.

    Attributes:
        images: uint8 `(num_images, 3, size, size)`.
        augmentation: For each image, the parameters of `augment_batch`.
        labels: One row per sample.
        case_sizes: Number of images in each case. Empty if every image has its own label.
    """

    images: torch.Tensor
    augmentation: torch.Tensor
    labels: torch.Tensor
    case_sizes: CaseSizes = ()


StepFunction = Callable[[Sequence[MicroBatch], torch.Tensor], torch.Tensor]
"""A `TrainingStep`, or its replay."""


class TrainingStep:
    """A model and its optimizer. Calling it takes one step.

    Args:
        labels: Of the whole training set, for the logit adjustment.
        all_reduce_mean: Averages tensors across data-parallel ranks, in place.
    """

    def __init__(
        self,
        base: BaseModelFolder,
        settings: TrainSettings,
        labels: torch.Tensor,
        device: torch.device,
        all_reduce_mean: Callable[[Sequence[torch.Tensor]], None],
    ) -> None:
        self.base = base
        self.device = device
        self.all_reduce_mean = all_reduce_mean
        self.model = build_model(base)
        move_model(self.model, device)
        groups = parameter_groups(self.model, base, settings.weight_decay)
        self.optimizer = torch.optim.AdamW(
            [{"params": group.parameters, "weight_decay": group.weight_decay} for group in groups], fused=True
        )
        self.lr_scales = torch.tensor([group.lr_scale for group in groups], device=device)
        self.trainable_params = [param for group in groups for param in group.parameters]
        self.dtype = training_dtype(device, base, settings.precision)
        self.grad_scaler = GradScaler(device.type, enabled=self.dtype is torch.float16)
        self.log_prior = class_log_prior(labels, len(base.classes)).to(device)

    def __call__(self, micro_batches: Sequence[MicroBatch], learning_rate: torch.Tensor) -> torch.Tensor:
        """Accumulate the gradients of a batch, update the weights, and return the loss."""
        base = self.base
        self.optimizer.zero_grad(set_to_none=True)
        num_labels = (torch.cat([batch.labels for batch in micro_batches]) != UNKNOWN).sum()
        loss = torch.zeros((), device=self.device)
        for batch in micro_batches:
            images = augment_batch(batch.images, batch.augmentation, base.input.mirror, base.recipe.augmentation)
            logits = forward_logits(self.model, base, images, batch.case_sizes, self.dtype)
            micro_loss = masked_cross_entropy(logits + self.log_prior, batch.labels, num_labels)
            self.grad_scaler.scale(micro_loss).backward()  # type: ignore[no-untyped-call]
            loss += micro_loss.detach()

        gradients = [param.grad for param in self.trainable_params if param.grad is not None]
        self.all_reduce_mean([loss, *gradients])
        if base.recipe.max_gradient_norm:
            self.grad_scaler.unscale_(self.optimizer)
            nn.utils.clip_grad_norm_(self.trainable_params, base.recipe.max_gradient_norm)
        # Fused AdamW computes the same either way, but torch warns or raises if the flag is not the truth.
        is_capturing = self.device.type == "cuda" and torch.cuda.is_current_stream_capturing()
        for group, rate in zip(self.optimizer.param_groups, learning_rate * self.lr_scales, strict=True):
            group.update(lr=rate, capturable=is_capturing)
        self.grad_scaler.step(self.optimizer)
        self.grad_scaler.update()
        return loss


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
