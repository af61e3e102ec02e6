"""The training table of `bench.speed.gpu`. Weights and images are random, which changes no time."""

import time
from pathlib import Path

import torch
from torch.nn import functional

from bench.speed.network import BATCH_SIZE, CLASSES, random_images
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.factory import build_model, preprocess, set_training_mode
from datavector.base_creation.create_base import create_base
from datavector.data import DecodedImages
from datavector.training.device import find_matching_gpus, move_model, probe_gpu, release_gpu_memory
from datavector.training.precision import autocast, training_dtype
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector.utils.console import print_line

ARCHITECTURES = {"DINOv2-S": "dinov2_small", "DINOv2-B": "dinov2_base", "ResNet-50": "resnet50"}
SIZE = 224
GPU_IMAGES = 1000
CPU_IMAGES = BATCH_SIZE  # for one epoch


def measure(folder: Path, device: torch.device) -> tuple[str, dict[str, dict[str, str]]]:
    """Return the table's heading and columns."""
    is_cpu = device.type == "cpu"
    images = random_images(SIZE, CPU_IMAGES if is_cpu else GPU_IMAGES)
    settings = TrainSettings(epochs=1) if is_cpu else TrainSettings()
    probe_gpu(device)  # as an agent does when it starts
    columns = {}
    for title, architecture in ARCHITECTURES.items():
        print_line(f"training {title}")
        base = create_base(
            folder / title / "base",
            architecture=architecture,
            classes=CLASSES,
            weights="random",
            size=SIZE,
            measured_noise=0,
        )
        columns[title] = measure_network(base, images, settings, folder / title, device)
    return f"Training on {len(images):,} images of {SIZE} px, in batches of {BATCH_SIZE}", columns


def measure_network(
    base: BaseModelFolder, images: DecodedImages, settings: TrainSettings, folder: Path, device: torch.device
) -> dict[str, str]:
    release_gpu_memory()
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats()
    steps, seconds = time_training(base, images, settings, folder / "run")
    peak_memory = f"{peak_gpu_bytes() / 2**30:.1f}" if device.type == "cuda" else "-"
    rate = steps * BATCH_SIZE / seconds
    plain_rate = plain_training_rate(base, images, device)
    cells = {
        "Steps": f"{steps}",
        "`train`, whole call, s": f"{seconds:.1f}",
        "`train`, images/s": f"{rate:,.1f}",
        "Plain PyTorch loop, images/s": f"{plain_rate:,.1f}",
        "Ratio": f"{rate / plain_rate:.2f}",
        "Peak GPU memory, GiB": peak_memory,
    }
    gpus = len(find_matching_gpus(device))
    if gpus > 1:
        parallel = TrainSettings(batch_size=BATCH_SIZE * gpus)
        steps, seconds = time_training(base, images, parallel, folder / "parallel")
        cells[f"`train` on {gpus} GPUs, images/s"] = f"{steps * parallel.batch_size / seconds:,.1f}"
    return cells


def time_training(
    base: BaseModelFolder, images: DecodedImages, settings: TrainSettings, folder: Path
) -> tuple[int, float]:
    """Return the steps and the seconds of a hospital's training."""
    started = time.perf_counter()
    steps = train(base, images, None, settings, folder).steps
    return steps, time.perf_counter() - started


def peak_gpu_bytes() -> int:
    """Add the peak of torch's allocator to what else is on the GPU, which on an idle one is the CUDA context."""
    free, total = torch.cuda.mem_get_info()
    return total - free - torch.cuda.memory_reserved() + torch.cuda.max_memory_reserved()


def plain_training_rate(base: BaseModelFolder, images: DecodedImages, device: torch.device) -> float:
    """Images per second of a warm loop, with all images on the device, and nothing for accuracy or determinism."""
    network = build_model(base)
    set_training_mode(network)
    move_model(network, device)
    trainable = [parameter for parameter in network.parameters() if parameter.requires_grad]
    optimiser = torch.optim.AdamW(trainable, lr=1e-4, fused=True)
    dtype = training_dtype(device, base)
    inputs = images.images.to(device)
    labels = images.labels.to(device)
    count = len(labels) // BATCH_SIZE * BATCH_SIZE

    def train_epoch() -> None:
        for batch in torch.randperm(count, device=device).split(BATCH_SIZE):
            with autocast(device, dtype):
                logits = network(preprocess(inputs[batch], base.input))
            optimiser.zero_grad()
            functional.cross_entropy(logits.float(), labels[batch]).backward()
            optimiser.step()
        if device.type != "cpu":
            torch.accelerator.synchronize()

    if device.type != "cpu":
        train_epoch()  # warms up
    started = time.perf_counter()
    train_epoch()
    return count / (time.perf_counter() - started)
