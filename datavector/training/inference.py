"""Forward passes over images: for a network's answers, and for its BatchNorm statistics."""

from __future__ import annotations

import math
from contextlib import ExitStack
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

from datavector.artifacts.base_model import BaseModel
from datavector.backbones.factory import batchnorm_modules, preprocess
from datavector.case_pooling import Sizes, join_logits
from datavector.evaluation.classification import Confusion, confusion_matrix
from datavector.evaluation.patient_counts import count_answers
from datavector.training.device import in_words

BATCHES = {"cpu": 16, "cuda": 64}  # images at once; on CPUs 16 are twice as fast as 64
STATISTICS_BATCH = 64  # BatchNorm statistics are measured over batches of at most so many images


@dataclass(frozen=True, eq=False)
class Answers:
    """A network's answers about some images.

    Attributes:
        logits: float32, shape (images, classes). If labels are of cases, it has a row for each case.
        features: input of the head: float32, shape (images, features); no columns if the head is not linear.
        of_pictures: the logits of each image, also where labels are of cases.
    """

    logits: torch.Tensor
    features: torch.Tensor
    of_pictures: torch.Tensor

    def confusion(self, labels: torch.Tensor) -> Confusion:
        """Images by class and prediction: int64, shape (classes, classes)."""
        truth, logits = labels.numpy(), self.logits.numpy()
        if truth.ndim == 1:  # without the histograms, which take longer
            return confusion_matrix(truth, logits.argmax(axis=1), logits.shape[1])
        return count_answers(truth, logits).confusion


@in_words()
@torch.inference_mode()
def run_inference(
    network: nn.Module,
    base: BaseModel,
    images: torch.Tensor,
    *,
    sizes: Sizes = (),
    device: torch.device | str = "cpu",
    batch: int = 0,
) -> Answers:
    """Runs a network on images. The network stays on `device` and in eval mode.

    Args:
        images: uint8, shape (images, 3, size, size); or the frozen layers' output for them.
        sizes: as in `datavector.data.Decoded`.
        batch: images at once; 0 is what suits the device. Answers depend on it only by rounding.
    """
    network = network.to(device, memory_format=torch.channels_last).eval()  # type: ignore[call-overload]
    logits, features = [torch.empty((0, len(base.classes)))], [torch.empty((0, base.features))]
    with ExitStack() as hooks:
        if base.head:
            head = network.get_submodule(base.head)
            keep = head.register_forward_pre_hook(lambda _, inputs: features.append(inputs[0].float().cpu()))
            hooks.callback(keep.remove)
        for part in torch.split(images, batch or BATCHES[torch.device(device).type]) if len(images) else ():
            logits.append(network(preprocess(part.to(device), base.input)).float().cpu())
    found = torch.cat(logits)
    joined = torch.from_numpy(join_logits(found.numpy(), sizes, several=base.classes.is_multilabel))
    return Answers(joined, torch.cat(features), found)


def renew_statistics(
    network: nn.Module, base: BaseModel, images: torch.Tensor, *, device: torch.device | str = "cpu"
) -> None:
    """Replaces a network's BatchNorm statistics, which are running averages of training, by those of all images.

    Args:
        network: stays in eval mode.
        images: uint8, shape (images, 3, size, size).
    """
    network = network.to(device).eval()  # only BatchNorm layers train below: dropout would change their input
    layers = batchnorm_modules(network).values()
    for layer in layers:
        layer.reset_running_stats()
        layer.momentum = None  # makes torch average over all batches
        layer.train()
    order = torch.from_numpy(np.random.default_rng(0).permutation(len(images)))
    with torch.no_grad():
        for chosen in torch.tensor_split(order, max(1, math.ceil(len(images) / STATISTICS_BATCH))) if layers else ():
            network(preprocess(images[chosen].to(device), base.input))
    network.eval()
