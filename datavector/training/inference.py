"""Batched inference."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass

import torch
from torch import nn

from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.factory import build_model, preprocess
from datavector.errors import GpuBusy
from datavector.evaluation.classification import Confusion, confusion_matrix
from datavector.evaluation.patient_counts import evaluate_logits
from datavector.head.case_pooling import CaseSizes, pool_logits
from datavector.release.graph.ood import LAYER_AFTER_BLOCK
from datavector.training.determinism import deterministic_kernels
from datavector.training.device import CPU, move_model, translate_device_errors
from datavector.training.precision import autocast


def inference_batch_size(device: torch.device) -> int:
    """Return the number of images per forward pass. On CPUs, 16 is twice as fast as 64."""
    return 16 if device.type == "cpu" else 64


def forward_in_batches[Output](
    forward: Callable[[torch.Tensor], Output], images: torch.Tensor, batch_size: int
) -> Iterator[Output]:
    """Yield `forward` of each batch. Batches that exceed the GPU's memory are halved, down to a single image."""
    start = 0
    while start < len(images):
        batch = images[start : start + batch_size]
        try:
            with translate_device_errors():
                output = forward(batch)
        except GpuBusy:
            if len(batch) == 1:
                raise
            batch_size = len(batch) // 2
        else:
            start += len(batch)
            yield output


@dataclass(frozen=True, eq=False)
class ModelOutputs:
    """Outputs of a model on a set of images. All tensors are float32 and on the CPU.

    Attributes:
        logits: `(num_samples, num_classes)`: one row per image, or per case for a case-level model.
        features: Input of the head, `(num_images, num_features)`. Has no columns if the head is not linear.
        image_logits: `(num_images, num_classes)`: the logits before they are pooled over each case.
        block_features: `(num_images, 2 * width)`: the class token and the mean patch token after a requested block.
    """

    logits: torch.Tensor
    features: torch.Tensor
    image_logits: torch.Tensor
    block_features: torch.Tensor | None = None

    def confusion(self, labels: torch.Tensor) -> Confusion:
        """Compute the confusion matrix: int64 `(num_classes, num_classes)`, indexed by true and predicted class."""
        targets = labels.numpy()
        logits = self.logits.numpy()
        if targets.ndim == 1:  # Fast path: the general one also computes score histograms.
            return confusion_matrix(targets, logits.argmax(axis=1), logits.shape[1])
        return evaluate_logits(targets, logits).confusion


@translate_device_errors()
def run_inference(
    model: nn.Module,
    base: BaseModelFolder,
    images: torch.Tensor,
    *,
    case_sizes: CaseSizes = (),
    device: torch.device | str = CPU,
    dtype: torch.dtype = torch.float32,
    batch_size: int = 0,
    block: int = 0,
) -> ModelOutputs:
    """Run a model on images. The model is left on `device` and in eval mode.

    Args:
        images: uint8 `(num_images, 3, size, size)`.
        case_sizes: Number of images in each case. Empty if every image has its own label.
        dtype: Type of the matrix products. Figures for a signed report need float32, in which releases are served.
        batch_size: Images per forward pass; 0 selects the device's default. Affects the outputs only by rounding.
        block: Also record the features after this many of DINOv2's blocks, for an out-of-distribution detector.
    """
    device = torch.device(device)
    move_model(model.eval(), device)
    batch_size = batch_size or inference_batch_size(device)
    # Allocated at once: small results that are kept between large temporary tensors would fragment the heap.
    image_logits = torch.empty((len(images), len(base.classes)))
    features = torch.empty((len(images) if base.head else 0, base.features))
    block_features: torch.Tensor | None = None
    done = 0

    def record_features(_head: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        features[done : done + len(inputs[0])] = inputs[0].float().cpu()

    def record_block(_layer: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        nonlocal block_features
        tokens = torch.cat([inputs[0][:, 0], inputs[0][:, 1:].mean(dim=1)], dim=1).float().cpu()
        if block_features is None:
            block_features = torch.empty((len(images), tokens.shape[1]))
        block_features[done : done + len(tokens)] = tokens

    def forward(batch: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = model(preprocess(batch.to(device), base.input))
        return logits.float().cpu()

    with torch.inference_mode(), deterministic_kernels(model, device), autocast(device, dtype), ExitStack() as stack:
        if base.head:
            hook = model.get_submodule(base.head).register_forward_pre_hook(record_features)
            stack.callback(hook.remove)
        if block:
            hook = model.get_submodule(LAYER_AFTER_BLOCK.format(block)).register_forward_pre_hook(record_block)
            stack.callback(hook.remove)
        for logits in forward_in_batches(forward, images, batch_size):
            image_logits[done : done + len(logits)] = logits
            done += len(logits)
    pooled_logits = pool_logits(image_logits.numpy(), case_sizes, is_multilabel=base.classes.is_multilabel)
    return ModelOutputs(torch.from_numpy(pooled_logits), features, image_logits, block_features)


def build_on_device(base: BaseModelFolder, device: torch.device) -> nn.Module:
    """Build the base model's network, and reserve the GPU memory for its inference by running one batch.

    Call this before downloading weights for the network, so that a full GPU wastes no download.

    Raises:
        GpuBusy: The GPU lacks that memory.
    """
    model = build_model(base)
    if device.type != "cpu":
        shape = (inference_batch_size(device), 3, base.input.size, base.input.size)
        run_inference(model, base, torch.zeros(shape, dtype=torch.uint8), device=device)
    return model
