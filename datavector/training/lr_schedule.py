"""The schedule of a training: which images each step takes, and the learning rate of each step and parameter."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import nn

from datavector.artifacts.base_model import BaseModel
from datavector.backbones.factory import blocks_above
from datavector.training.augment import seed_from
from datavector.training.settings import TrainSettings

WARM_UP = 0.1  # share of all steps in which the learning rate rises
MAX_PASSES = 50  # `min_steps` asks for no more passes than this: they would only memorise a few images


class Batch(NamedTuple):
    """The images of one step, for all processes together, and the number of the pass over the images that it is in."""

    indices: list[int]
    data_pass: int


@dataclass(frozen=True)
class Schedule:
    """The steps of a training. An epoch ends with validation and a checkpoint.

    An epoch is one pass over the images, unless that would give fewer than `min_steps` steps in all: then it is longer.
    All batches have the same size; the images left over are in no batch of that pass.

    Attributes:
        images: number of training images, or cases.
        settings: with the epochs filled in.
    """

    images: int
    settings: TrainSettings
    min_steps: int = 0

    @property
    def batch_size(self) -> int:
        processes = max(1, self.settings.processes)
        return min(processes * max(1, self.settings.batch_size // processes), self.images)

    @property
    def steps_per_pass(self) -> int:
        return self.images // self.batch_size

    @property
    def steps_per_epoch(self) -> int:
        min_steps = min(self.min_steps, MAX_PASSES * self.steps_per_pass)
        return max(self.steps_per_pass, math.ceil(min_steps / self.settings.epochs))

    @property
    def steps(self) -> int:
        return self.settings.epochs * self.steps_per_epoch

    def batches(self, epoch: int) -> list[Batch]:
        """The batch of each step of an epoch."""
        batches = []
        orders: dict[int, list[int]] = {}
        for step in range(epoch * self.steps_per_epoch, (epoch + 1) * self.steps_per_epoch):
            data_pass, position = divmod(step, self.steps_per_pass)
            if data_pass not in orders:
                generator = torch.Generator().manual_seed(seed_from(self.settings.seed, "order", data_pass))
                orders[data_pass] = torch.randperm(self.images, generator=generator).tolist()
            first = position * self.batch_size
            batches.append(Batch(orders[data_pass][first : first + self.batch_size], data_pass))
        return batches


def learning_rate(step: int, steps: int, peak: float) -> float:
    """Linear warm-up over the first WARM_UP of all steps, then a cosine down to 0."""
    warm_up = max(1, round(WARM_UP * steps))
    if step < warm_up:
        return peak * (step + 1) / warm_up
    return peak * 0.5 * (1 + math.cos(math.pi * (step - warm_up) / max(1, steps - warm_up)))


class ParameterGroup(NamedTuple):
    """Parameters with the same weight decay, and the same multiple of the learning rate."""

    parameters: list[nn.Parameter]
    weight_decay: float
    rate_factor: float


def parameter_groups(network: nn.Module, base: BaseModel, weight_decay: float) -> list[ParameterGroup]:
    """Group the trained parameters for the optimiser, with the recipe's layer-wise learning rates.

    Matrices come first, then norms and biases, which have no weight decay. Checkpoints depend on this order.
    """
    matrices: dict[float, list[nn.Parameter]] = {}
    others: dict[float, list[nn.Parameter]] = {}
    for name, parameter in network.named_parameters():
        if not parameter.requires_grad:
            continue
        if name in base.head_tensors:
            factor = base.recipe.head_rate_factor
        else:
            factor = base.recipe.layer_decay ** blocks_above(base.architecture, name)
        (matrices if parameter.dim() > 1 else others).setdefault(factor, []).append(parameter)
    return [
        *(ParameterGroup(parameters, weight_decay, factor) for factor, parameters in matrices.items()),
        *(ParameterGroup(parameters, 0.0, factor) for factor, parameters in others.items()),
    ]
