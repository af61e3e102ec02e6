"""Speed of training, merging and inference on this machine's GPU: `make bench-gpu`.

Training is compared with a plain PyTorch loop on the same GPU. Weights and images are random, which changes no time.
Without a GPU the CPU is measured, with fewer images.
"""

import tempfile
import time
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch.nn import functional

from bench.common.resources import fastest_seconds
from bench.speed.network import BATCH_SIZE, CLASSES, export_model, print_columns, random_images
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import write_vector
from datavector.backbones.factory import build_model, preprocess, set_training_mode
from datavector.base_creation.create_base import NetworkOptions, create_base
from datavector.data import DecodedImages
from datavector.merge import MergeInput, merge_vector_files
from datavector.release.graph.onnx_session import Runtime, open_model
from datavector.training.device import choose_device, find_matching_gpus, list_gpus, move_model
from datavector.training.precision import autocast, training_dtype
from datavector.training.settings import TrainSettings
from datavector.training.train import train

NETWORKS: dict[str, NetworkOptions] = {
    "dinov2_small, 224": {"architecture": "dinov2_small"},
    "efficientnet_lite0, 128": {"architecture": "efficientnet_lite0"},
}
GPU_ONLY_NETWORKS: dict[str, NetworkOptions] = {"dinov2_base, 224": {"architecture": "dinov2_base", "size": 224}}
CPU_IMAGES = 32
GPU_IMAGES = 4096
MERGED_VECTORS = 4


def main() -> None:
    device = choose_device("auto")
    networks = NETWORKS if device.type == "cpu" else NETWORKS | GPU_ONLY_NETWORKS
    columns = {}
    for title, options in networks.items():
        with tempfile.TemporaryDirectory(prefix="dv-bench-") as name:
            folder = Path(name)
            base = create_base(folder / "base", classes=CLASSES, **options | {"weights": "random"})
            cells = measure_training(base, folder, device) | measure_merge(base, folder) | measure_inference(base)
            columns[title] = cells
    gpus = f"{len(find_matching_gpus(device))} x {list_gpus(device)[0]}"
    print_columns("No GPU: the CPU" if device.type == "cpu" else gpus, columns)


def measure_training(base: BaseModelFolder, folder: Path, device: torch.device) -> dict[str, str]:
    images = random_images(base.input.size, CPU_IMAGES if device.type == "cpu" else GPU_IMAGES)
    plain_rate = plain_training_rate(base, images, device)
    agent_rate = training_rate(base, images, folder / "run")
    cells = {
        "training in plain PyTorch, images/s": f"{plain_rate:.0f}",
        "the same in DataVector": f"{agent_rate:.0f} ({agent_rate / plain_rate:.2f} x)",
    }
    gpus = len(find_matching_gpus(device))
    if gpus > 1:
        batch_size = BATCH_SIZE * gpus
        for processes in (1, gpus):
            rate = training_rate(base, images, folder / f"on-{processes}", batch_size=batch_size, processes=processes)
            cells[f"batch {batch_size} on {processes} of {gpus} GPUs, images/s"] = f"{rate:.0f}"
    return cells


def measure_merge(base: BaseModelFolder, folder: Path) -> dict[str, str]:
    with base.open() as file:
        weights = {spec.name: file.read(spec.name) + 1 for spec in base.trainable_layout.tensors}
    write_vector(folder / "vector", base, weights, b"secret")
    inputs = [MergeInput(folder / "vector", str(number)) for number in range(MERGED_VECTORS)]
    seconds = fastest_seconds(lambda: merge_vector_files(base, inputs, base.recipe.method, {}, folder / "merged"))
    return {f"merging {MERGED_VECTORS} vectors on the CPU, s": f"{seconds:.2f}"}


def measure_inference(base: BaseModelFolder) -> dict[str, str]:
    model = export_model(base)
    runtime = Runtime(model)
    cells = {"the release": runtime.description}
    for provider, session in (("there", runtime.session), ("on the CPU", open_model(model))):
        for batch_size in (1, 32):
            inputs = {"images": np.zeros((batch_size, 256, 256, 3), dtype=np.uint8)}
            seconds = fastest_seconds(partial(session.run, ["probabilities"], inputs)) / batch_size
            cells[f"release {provider}, batch {batch_size}, ms per image"] = f"{1000 * seconds:.1f}"
    return cells


def training_rate(
    base: BaseModelFolder, images: DecodedImages, folder: Path, *, batch_size: int = BATCH_SIZE, processes: int = 1
) -> float:
    """Images per second in the last epoch of a hospital's training."""
    settings = TrainSettings(epochs=2, batch_size=batch_size, processes=processes)
    return train(base, images, None, settings, folder).history[-1].images_per_second


def plain_training_rate(base: BaseModelFolder, images: DecodedImages, device: torch.device) -> float:
    """Images per second of a loop that only computes, with all images in the device's memory."""
    network = build_model(base)
    set_training_mode(network)
    move_model(network, device)
    trainable = [parameter for parameter in network.parameters() if parameter.requires_grad]
    optimiser = torch.optim.AdamW(trainable, lr=1e-4, fused=True)
    dtype = training_dtype(device, base)
    inputs = images.images.to(device)
    labels = images.labels.to(device)

    def train_epoch() -> None:
        for batch in torch.randperm(len(labels), device=device).split(BATCH_SIZE):
            with autocast(device, dtype):
                logits = network(preprocess(inputs[batch], base.input))
            optimiser.zero_grad()
            functional.cross_entropy(logits.float(), labels[batch]).backward()
            optimiser.step()
        if device.type != "cpu":
            torch.accelerator.synchronize()

    train_epoch()  # warms up
    started = time.perf_counter()
    train_epoch()
    return len(labels) / (time.perf_counter() - started)


if __name__ == "__main__":
    main()
