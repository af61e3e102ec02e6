"""What this machine's GPU makes of trainings, merges and answers: `make bench-gpu` prints a table.

A training is compared with a plain PyTorch loop on the same GPU, which only computes. Weights and images are random,
and as fast as others. Without a GPU the CPU is measured, with fewer images.
"""

from __future__ import annotations

import tempfile
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch.nn import functional

from bench.network import BATCH, CLASSES, draw, fastest
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.vector import write_vector
from datavector.backbones.factory import build_model, create_base, preprocess
from datavector.data import DecodedImages
from datavector.merge import MergeInput, merge_vectors
from datavector.release.export import write_graph
from datavector.release.onnx_graph import fill_graph
from datavector.release.onnx_session import Runtime, open_model
from datavector.training.activation_cache import cache_activations
from datavector.training.device import autocast_dtype, choose_device, find_matching_gpus
from datavector.training.settings import TrainSettings
from datavector.training.train import train

SIZES = {"dinov2_small": 126, "efficientnet_lite0": 128}  # the side of each network's images
LARGER = {"dinov2_base": 224}  # is for GPUs
IMAGES = {"cpu": 32, "cuda": 4096}
VECTORS = 4


def main() -> None:
    device, rows = choose_device("auto"), dict[str, list[str]]()
    sizes = SIZES if device.type == "cpu" else SIZES | LARGER
    for architecture, size in sizes.items():
        with tempfile.TemporaryDirectory(prefix="dv-bench-") as folder:
            base = create_base(
                Path(folder, "base"), architecture=architecture, classes=CLASSES, weights="random", size=size
            )
            for name, value in measure(base, Path(folder), device).items():
                rows.setdefault(name, []).append(value)
    cards = [torch.cuda.get_device_name(card) for card in find_matching_gpus()] if device.type == "cuda" else []
    print(f"\n{f'{len(cards)} x {cards[0]}' if cards else 'no GPU: the CPU':<52}" + "".join(
        f"{f'{name}, {size}':>26}" for name, size in sizes.items()
    ))  # fmt: skip
    for name, values in rows.items():
        print(f"{name:<52}" + "".join(f"{value:>26}" for value in values))


def measure(base: BaseModel, folder: Path, device: torch.device) -> dict[str, str]:
    images, found = draw(base.input.size, IMAGES[device.type]), dict[str, str]()
    if base.caches_activations:
        started = time.perf_counter()
        seen = cache_activations(base, images.images, folder / "seen", device)
        found["frozen layers, images a second"] = f"{len(images) / (time.perf_counter() - started):.0f}"
        images = replace(images, images=seen)
    else:
        found["frozen layers, images a second"] = "none"
    plain, agent = plain_loop(base, images, device), trained(base, images, folder / "run")
    found["training in plain PyTorch, images a second"] = f"{plain:.0f}"
    found["the same in DataVector"] = f"{agent:.0f} ({agent / plain:.2f} x)"
    cards = len(find_matching_gpus()) if device.type == "cuda" else 1
    for count in (1, cards) if cards > 1 else ():
        rate = trained(base, images, folder / f"on-{count}", batch_size=BATCH * cards, processes=count)
        found[f"steps of {BATCH * cards} images on {'one' if count == 1 else 'all'}"] = f"{rate:.0f}"
    write_vector(folder / "vector", base, {name: array + 1 for name, array in tensors(base).items()})
    inputs = [MergeInput(folder / "vector", str(each)) for each in range(VECTORS)]
    seconds = fastest(lambda: merge_vectors(base, inputs, base.recipe.method, {}, folder / "merged"))
    found[f"merging {VECTORS} vectors, on the CPU, s"] = f"{seconds:.2f}"
    write_graph(base, build_model(base))
    model = fill_graph(base, base.path / "base.safetensors").SerializeToString()
    for batch in (1, 32):
        pixels = np.zeros((batch, 256, 256, 3), dtype=np.uint8)
        sessions = [Runtime(model).session, open_model(model)]
        times = [fastest(lambda each=each: each.run(["probabilities"], {"images": pixels})) for each in sessions]  # noqa: B023
        found[f"a release, {batch} at once, ms an image; on the CPU"] = "; ".join(
            f"{1000 * each / batch:.1f}" for each in times
        )
    return found


def trained(
    base: BaseModel, images: DecodedImages, folder: Path, *, batch_size: int = BATCH, processes: int = 1
) -> float:
    """Images a second of the second epoch of a training, as hospitals train."""
    settings = TrainSettings(epochs=2, batch_size=batch_size, processes=processes)
    return train(base, images, None, settings, folder).history[-1].images_per_second


def plain_loop(base: BaseModel, images: DecodedImages, device: torch.device) -> float:
    """Images a second of a loop that only computes, with all images in the memory of the device."""
    torch.use_deterministic_algorithms(False)
    network = build_model(base).to(device, memory_format=torch.channels_last).train()  # type: ignore[call-overload]
    learning = [each for each in network.parameters() if each.requires_grad]
    optimiser, precision = torch.optim.AdamW(learning, lr=1e-4, fused=True), autocast_dtype(device)
    seen, labels = images.images.to(device), images.labels.to(device)

    def epoch() -> None:
        for chosen in torch.randperm(len(labels), device=device).split(BATCH):
            with torch.autocast(device.type, precision, enabled=precision is not torch.float32):
                logits = network(preprocess(seen[chosen], base.input))
            optimiser.zero_grad()
            functional.cross_entropy(logits.float(), labels[chosen]).backward()
            optimiser.step()
        if device.type == "cuda":
            torch.cuda.synchronize()

    epoch()
    started = time.perf_counter()
    epoch()
    return len(labels) / (time.perf_counter() - started)


def tensors(base: BaseModel) -> dict[str, FloatArray]:
    with base.open() as file:
        return {spec.name: file.read(spec.name) for spec in base.trainable_layout.tensors}


if __name__ == "__main__":
    main()
