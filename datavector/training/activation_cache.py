"""The output of a network's frozen layers for images. It is computed once, and read in every epoch."""

from __future__ import annotations

import tempfile
import threading
from dataclasses import replace
from math import ceil, prod
from pathlib import Path

import torch

from datavector.artifacts.base_model import BaseModel
from datavector.backbones.dinov2 import Dinov2
from datavector.backbones.factory import build, preprocess
from datavector.errors import Interrupted
from datavector.training.device import in_words, precision_of
from datavector.training.disk_usage import FROZEN
from datavector.training.inference import BATCHES
from datavector.training.trainer import Job, be_deterministic
from datavector.utils.console import Progress
from datavector.utils.fs import disk_full_at


def count_batches(images: int, device: torch.device) -> int:
    """The number of times that `embed` calls `on_step` for so many images."""
    return ceil(images / BATCHES[device.type])


def embed(job: Job, key: str, device: torch.device, *, on_step: Progress, stop: threading.Event) -> Job:
    """The job with the frozen layers' output in place of its images.

    Args:
        key: of the training. Output that an interrupted call with the same key has written is used.
        on_step: called with the number of batches done, and of all.
    """
    job.folder.mkdir(parents=True, exist_ok=True)
    file = job.folder / FROZEN.format(key[:16])
    for old in job.folder.glob(FROZEN.format("*")):
        if old != file:
            old.unlink()
    images = torch.cat([job.images, job.val_images])
    found = embed_images(job.base, images, file, device, on_step=on_step, stop=stop)
    return replace(job, images=found[: len(job.images)], val_images=found[len(job.images) :])


@in_words()
@torch.inference_mode()
def embed_images(
    base: BaseModel,
    images: torch.Tensor,
    file: Path,
    device: torch.device,
    *,
    on_step: Progress = lambda _done, _all: None,
    stop: threading.Event | None = None,
) -> torch.Tensor:
    """The frozen layers' output for images: float16, shape (images, tokens, width), in a file.

    Args:
        images: uint8, shape (images, 3, size, size).
        file: for the output. If it holds a part already, that part is used.
    """
    network = build(base)
    assert isinstance(network, Dinov2)  # noqa: S101  others have no frozen layers
    be_deterministic(network, device)
    network.to(device)
    shape, precision = network.encoder.pos_embedding.shape[1:], precision_of(device)
    size, batch, batches = 2 * prod(shape), BATCHES[device.type], count_batches(len(images), device)
    with disk_full_at(file), file.open("ab") as output:
        done = min(_count_whole(file, shape), len(images))
        done -= done % batch if done < len(images) else 0  # batches stay the same, and with them the rounding
        output.truncate(done * size)
        for number, part in enumerate(torch.split(images[done:], batch) if done < len(images) else (), done // batch):
            if stop and stop.is_set():
                raise Interrupted("training stopped before its first epoch", remedy="start it again to go on")
            with torch.autocast(device.type, precision, enabled=precision is not torch.float32):
                tokens = network.embed(preprocess(part.to(device), base.input))
            output.write(tokens.to("cpu", torch.float16).numpy().data)
            on_step(number + 1, batches)
    return torch.from_file(str(file), size=len(images) * prod(shape), dtype=torch.float16).view(-1, *shape)


def seen_by_all(base: BaseModel, images: torch.Tensor, folder: Path, device: torch.device) -> torch.Tensor:
    """What every network of a base model sees of images: the frozen layers' output, or the images if there are none.

    `ask` takes either, and the output saves it most of the work where several networks are asked.

    Args:
        images: uint8, shape (images, 3, size, size).
        folder: for a file that is removed again.
    """
    if not base.caches_tokens or not len(images):
        return images
    with tempfile.TemporaryDirectory(dir=folder) as place:
        return embed_images(base, images, Path(place) / "frozen.bin", device)  # stays readable without its name


def _count_whole(file: Path, shape: torch.Size) -> int:
    """The number of images, from the first on, whose output is whole. After a power cut some tokens may be zeros."""
    count = file.stat().st_size // (2 * prod(shape))
    there = torch.from_file(str(file), size=count * prod(shape), dtype=torch.float16).view(count, *shape)
    return next((index for index, tokens in enumerate(there) if not tokens.any(dim=-1).all()), count)
