"""On-disk cache of the activations of a backbone's frozen blocks: computed once, then read in every epoch."""

from __future__ import annotations

import math
import os
import tempfile
import threading
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import Dinov2
from datavector.backbones.factory import build_model, preprocess
from datavector.data.mapped_tensor import map_tensor
from datavector.errors import Interrupted
from datavector.training.determinism import deterministic_kernels
from datavector.training.device import translate_device_errors
from datavector.training.disk_usage import ACTIVATION_CACHE_FILE, FLOAT16_BYTES
from datavector.training.inference import forward_in_batches, inference_batch_size
from datavector.training.trainer import RESUME_REMEDY, TrainingRun
from datavector.utils.console import ProgressCallback
from datavector.utils.fs import translate_disk_full


def count_batches(num_images: int, device: torch.device) -> int:
    """Return the number of inference batches for `num_images` images on this device."""
    return math.ceil(num_images / inference_batch_size(device))


def with_cached_activations(
    run: TrainingRun, fingerprint: str, device: torch.device, *, on_step: ProgressCallback, stop: threading.Event
) -> TrainingRun:
    """Return a copy of `run` whose images are replaced by the activations of the frozen blocks.

    Args:
        fingerprint: Identifies the run. Its partial cache is resumed, and the caches of other runs are deleted.
        on_step: Called with the completed and the total number of batches.
    """
    run.folder.mkdir(parents=True, exist_ok=True)
    cache_path = run.folder / ACTIVATION_CACHE_FILE.format(fingerprint[:16])
    for path in run.folder.glob(ACTIVATION_CACHE_FILE.format("*")):
        if path != cache_path:
            path.unlink()
    images = [run.images, run.val_images]
    activations = cache_activations(run.base, images, cache_path, device, on_step=on_step, stop=stop)
    num_train_images = len(run.images)
    return replace(run, images=activations[:num_train_images], val_images=activations[num_train_images:])


def cache_activations(
    base: BaseModelFolder,
    images: torch.Tensor | Sequence[torch.Tensor],
    cache_path: Path,
    device: torch.device,
    *,
    on_step: ProgressCallback = lambda _done, _total: None,
    stop: threading.Event | None = None,
) -> torch.Tensor:
    """Run the frozen blocks on the images, in float32 as releases do, and write their activations to a file.

    Args:
        images: uint8 `(num_images, 3, size, size)`, or several such tensors, which are taken in turn.
        cache_path: Output file. If an interrupted call left a part of it, only the rest is computed.
        on_step: Called with the completed and the total number of batches.

    Returns:
        float16 `(num_images, num_tokens, width)`, memory-mapped from `cache_path`.
    """
    parts = [images] if isinstance(images, torch.Tensor) else images
    with translate_disk_full(cache_path), cache_path.open("a+b") as file:
        return _fill_cache(base, parts, file, device, on_step, stop)


@translate_device_errors()
@torch.inference_mode()
def _fill_cache(
    base: BaseModelFolder,
    parts: Sequence[torch.Tensor],
    output: BinaryIO,
    device: torch.device,
    on_step: ProgressCallback = lambda _done, _total: None,
    stop: threading.Event | None = None,
) -> torch.Tensor:
    model = build_model(base)
    assert isinstance(model, Dinov2)  # noqa: S101  Other backbones have no frozen blocks.
    model.to(device)
    shape = model.encoder.pos_embedding.shape[1:]
    batch_size = inference_batch_size(device)
    num_images = sum(map(len, parts))

    def embed(batch: torch.Tensor) -> torch.Tensor:
        return model.embed(preprocess(batch.to(device), base.input)).to("cpu", torch.float16)

    with deterministic_kernels(model, device):
        num_cached = min(_count_intact_images(output, shape), num_images)
        if num_cached < num_images:
            num_cached -= num_cached % batch_size  # Resume at a batch boundary: other batches would round differently.
        output.truncate(num_cached * FLOAT16_BYTES * math.prod(shape))
        for start in range(num_cached, num_images, batch_size):
            if stop and stop.is_set():
                raise Interrupted("training stopped before its first epoch", remedy=RESUME_REMEDY)
            for tokens in forward_in_batches(embed, _slice_across(parts, start, start + batch_size), batch_size):
                output.write(tokens.contiguous().numpy().data)
            on_step(start // batch_size + 1, count_batches(num_images, device))
    output.flush()
    return map_tensor(output, (num_images, *shape), torch.float16)


def compute_shared_activations(
    base: BaseModelFolder, images: torch.Tensor, folder: Path, device: torch.device
) -> torch.Tensor:
    """Compute the activations of the frozen blocks, which all models fine-tuned from `base` share.

    `run_inference` accepts them in place of images, which saves most of the work when comparing several models.

    Args:
        images: uint8 `(num_images, 3, size, size)`.
        folder: Directory for a temporary file.

    Returns:
        float16 `(num_images, num_tokens, width)`, or `images` itself if `base` does not cache activations.
    """
    if not base.caches_activations or not len(images):
        return images
    # A file without a name leaves no patient's activations behind, even if the process is killed.
    with translate_disk_full(folder), tempfile.TemporaryFile(dir=folder) as file:
        return _fill_cache(base, [images], file, device)


def _slice_across(parts: Sequence[torch.Tensor], start: int, stop: int) -> torch.Tensor:
    """Return `torch.cat(parts)[start:stop]`, without copying the other images into memory."""
    pieces = []
    offset = 0
    for part in parts:
        pieces.append(part[max(start - offset, 0) : max(stop - offset, 0)])
        offset += len(part)
    return torch.cat(pieces)


def _count_intact_images(file: BinaryIO, shape: torch.Size) -> int:
    """Count the leading images whose activations are complete. A power cut can leave all-zero tokens in the file."""
    num_images = os.fstat(file.fileno()).st_size // (FLOAT16_BYTES * math.prod(shape))
    for index, tokens in enumerate(map_tensor(file, (num_images, *shape), torch.float16)):
        if not tokens.any(dim=-1).all():
            return index
    return num_images
