"""Batch order, learning-rate schedule, and parameter groups with layer-wise learning-rate decay."""

import math
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import nn

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.training_recipe import count_steps
from datavector.backbones.factory import layer_depths
from datavector.training.augment import derive_seed
from datavector.training.settings import RoundSettings, TrainSettings

WARMUP_FRACTION = 0.1


class Batch(NamedTuple):
    """The global batch of one step.

    Attributes:
        indices: Sample indices, for all ranks together.
        data_pass: 0-based number of the pass over the dataset that the batch belongs to.
    """

    indices: list[int]
    data_pass: int


@dataclass(frozen=True)
class BatchSchedule:
    """Assignment of samples to optimizer steps, and of steps to epochs.

    An epoch ends with validation and a checkpoint. It is one pass over the dataset, unless the run would then have
    fewer than `min_steps` steps: in that case every epoch is lengthened. Each pass is shuffled anew, and its incomplete
    last batch is dropped.

    Attributes:
        num_samples: Number of training images, or of cases.
        settings: Hyperparameters, with `epochs` resolved to a positive number.
        min_steps: Minimum number of steps in the whole run.
    """

    num_samples: int
    settings: TrainSettings
    min_steps: int = 0

    @property
    def batch_size(self) -> int:
        """Global batch size: a multiple of the number of ranks, unless the dataset is smaller than one batch."""
        world_size = max(1, self.settings.processes)
        per_rank_size = max(1, self.settings.batch_size // world_size)
        return min(world_size * per_rank_size, self.num_samples)

    @property
    def steps_per_pass(self) -> int:
        return self.num_samples // self.batch_size

    @property
    def steps_per_epoch(self) -> int:
        return self.total_steps // self.settings.epochs

    @property
    def total_steps(self) -> int:
        if isinstance(self.settings, RoundSettings):
            return self.settings.steps_per_round
        return count_steps(self.num_samples, self.batch_size, self.settings.epochs, self.min_steps)

    def learning_rate(self, step: int) -> float:
        """Return the learning rate at a 0-based step of this run."""
        total_steps = self.total_steps
        if isinstance(self.settings, RoundSettings):
            step += self.settings.round_index * self.steps_per_epoch
            total_steps *= self.settings.rounds
        return warmup_cosine_lr(step, total_steps, self.settings.learning_rate)

    def batches(self, epoch: int) -> list[Batch]:
        """Return the batches of a 0-based epoch, in order."""
        if isinstance(self.settings, RoundSettings):
            epoch += self.settings.round_index
        batches = []
        permutations: dict[int, list[int]] = {}
        for step in range(epoch * self.steps_per_epoch, (epoch + 1) * self.steps_per_epoch):
            data_pass, step_in_pass = divmod(step, self.steps_per_pass)
            if data_pass not in permutations:
                generator = torch.Generator().manual_seed(derive_seed(self.settings.seed, "order", data_pass))
                permutations[data_pass] = torch.randperm(self.num_samples, generator=generator).tolist()
            start = step_in_pass * self.batch_size
            batches.append(Batch(permutations[data_pass][start : start + self.batch_size], data_pass))
        return batches


def warmup_cosine_lr(step: int, total_steps: int, peak_lr: float) -> float:
    """Return the learning rate at a 0-based step: linear warm-up, then cosine decay to 0."""
    warmup_steps = max(1, round(WARMUP_FRACTION * total_steps))
    if step < warmup_steps:
        return peak_lr * (step + 1) / warmup_steps
    decay_steps = max(1, total_steps - warmup_steps)
    return peak_lr * 0.5 * (1 + math.cos(math.pi * (step - warmup_steps) / decay_steps))


class ParameterGroup(NamedTuple):
    """Parameters that share a weight decay and a multiplier of the scheduled learning rate."""

    parameters: list[nn.Parameter]
    weight_decay: float
    lr_scale: float


def parameter_groups(model: nn.Module, base: BaseModelFolder, weight_decay: float) -> list[ParameterGroup]:
    """Group the trainable parameters for the optimizer, with the recipe's layer-wise learning-rate decay.

    Weight matrices come first, then biases and normalization parameters, which get no weight decay. Checkpoints depend
    on this order.
    """
    decay_params: dict[float, list[nn.Parameter]] = {}  # By learning-rate scale.
    no_decay_params: dict[float, list[nn.Parameter]] = {}
    depths = layer_depths(model, base.architecture)
    for name, param in model.named_parameters():
        if not param.requires_grad:
            continue
        if name in base.head_tensors:
            lr_scale = base.recipe.head_rate_factor
        else:
            lr_scale = base.recipe.layer_decay ** depths.get(name, 0)
        params_by_scale = decay_params if param.dim() > 1 else no_decay_params
        params_by_scale.setdefault(lr_scale, []).append(param)
    groups = [ParameterGroup(params, weight_decay, lr_scale) for lr_scale, params in decay_params.items()]
    groups += [ParameterGroup(params, 0.0, lr_scale) for lr_scale, params in no_decay_params.items()]
    return groups
