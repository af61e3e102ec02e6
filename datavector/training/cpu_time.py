"""A warning before work that takes hours on a CPU. Costs are in forward passes of one image."""

import logging
import timeit
from functools import cache

import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import CPU_INPUT_PIXELS, DINOV2_CONFIGS, PATCH_PIXELS
from datavector.training.lr_schedule import BatchSchedule
from datavector.training.precision import training_dtype
from datavector.training.settings import Precision
from datavector.utils.console import format_duration

logger = logging.getLogger(__name__)

LONG_SECONDS = 3600
SLOWEST_FLOPS = 5e9  # work that is short even at this speed needs no measurement
EFFICIENCY = 0.6  # of a network, against one large matrix product


def training_cost(base: BaseModelFolder, schedule: BatchSchedule, images: int) -> float:
    """Return the cost of a training. A backward pass costs two forward passes."""
    passes = schedule.total_steps / schedule.steps_per_pass
    return images * (1 + 3 * (1 - base.recipe.patch_dropout) * passes)


def warn_if_slow(work: str, cost: float, base: BaseModelFolder, device: torch.device, precision: Precision) -> None:
    """Estimate the time from the network's size. A transformer uses each weight once per patch; CNNs are similar."""
    weights = sum(spec.elements for spec in base.layout.tensors)
    operations = cost * 2 * weights * (base.input.size / PATCH_PIXELS) ** 2
    if device.type != "cpu" or operations < LONG_SECONDS * SLOWEST_FLOPS:
        return
    seconds = operations / (EFFICIENCY * _measure_flops(training_dtype(device, base, precision)))
    if seconds >= LONG_SECONDS:
        logger.warning("%s takes %s on this CPU; %s", work, format_duration(seconds), faster_options(base))


def faster_options(base: BaseModelFolder) -> str:
    if base.architecture in DINOV2_CONFIGS and base.input.size > CPU_INPUT_PIXELS:
        speedup = (base.input.size / CPU_INPUT_PIXELS) ** 2
        return f"use a GPU, or a base model with --size {CPU_INPUT_PIXELS}, which is about {speedup:.1f} times as fast"
    return "use a GPU, or a base model with a smaller --size"


@cache
def _measure_flops(dtype: torch.dtype, side: int = 768) -> float:
    matrix = torch.ones(side, side, dtype=dtype)
    return 2 * side**3 / min(timeit.repeat(lambda: matrix @ matrix, number=1, repeat=5))
