"""What a backbone costs on the CPU: training at a hospital, and inference with a release.

`python -m bench.speed.network` prints a column for each backbone. Weights and images are random, which changes no time.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch.nn import functional

from bench.common.resources import fastest_seconds, resident_mib
from bench.common.tables import format_columns
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.backbones.factory import build_model, preprocess, set_training_mode
from datavector.base_creation.create_base import create_base
from datavector.base_creation.trace_base_model import write_graph
from datavector.data import DecodedImages, ImageRecord
from datavector.release.graph.onnx_graph import fill_graph
from datavector.release.graph.onnx_session import open_model
from datavector.training.inference import run_inference
from datavector.training.precision import autocast, training_dtype
from datavector.training.settings import TrainSettings
from datavector.training.train import train

NETWORKS = {  # architecture and input size, by column
    "dinov2_small": ("dinov2_small", 224),
    "with --size 126": ("dinov2_small", 126),
    "efficientnet_lite0": ("efficientnet_lite0", 128),
}
CLASSES = ("a", "b", "c", "d")
EPOCHS = 2
TRAINING_IMAGES = 100
VALIDATION_IMAGES = 15
BATCH_SIZE = 16


def main() -> None:
    columns = {}
    for title, (architecture, size) in NETWORKS.items():
        with tempfile.TemporaryDirectory(prefix="dv-bench-") as folder:
            base = create_base(
                Path(folder, "base"), architecture=architecture, classes=CLASSES, weights="random", size=size
            )
            columns[title] = measure(base, Path(folder))
    print(format_columns("On the CPU", columns))


def measure(base: BaseModelFolder, folder: Path) -> dict[str, str]:
    images = random_images(base.input.size, BATCH_SIZE)
    network = build_model(base)
    forward_seconds = fastest_seconds(lambda: run_inference(network, base, images.images)) / BATCH_SIZE
    plain_seconds = fastest_seconds(create_plain_step(base, images)) / BATCH_SIZE
    code = f"from bench.speed.network import train_as_hospital; train_as_hospital({str(folder)!r})"
    output = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, check=True).stdout
    step_seconds, total_seconds, peak_gib = map(float, output.split()[-3:])
    cells = {
        "forward pass, ms per image": f"{1000 * forward_seconds:.1f}",
        "training step in plain PyTorch, ms per image": f"{1000 * plain_seconds:.1f}",
        "the same in DataVector": f"{1000 * step_seconds:.1f} ({step_seconds / plain_seconds:.2f} x)",
        f"{EPOCHS} epochs on {TRAINING_IMAGES} images, s": f"{total_seconds:.0f}",
        "its peak memory, GiB": f"{peak_gib:.1f}",
        "vector, MB": f"{base.vector_layout.size / 1e6:.1f}",
    }
    session = open_model(export_model(base))
    for batch_size in (1, 32):
        inputs = {"images": np.zeros((batch_size, 200, 200, 3), dtype=np.uint8)}
        seconds = fastest_seconds(partial(session.run, ["probabilities"], inputs)) / batch_size
        cells[f"release in ONNX Runtime, batch {batch_size}, ms per image"] = f"{1000 * seconds:.1f}"
    return cells


def export_model(base: BaseModelFolder) -> bytes:
    """Serialise the base model as ONNX, in the form of a release."""
    write_graph(base, build_model(base))
    return bytes(fill_graph(base, base.path / BASE_WEIGHTS_FILE).SerializeToString())


def train_as_hospital(folder: str) -> None:
    """Train, and print a step's seconds per image, the total seconds, and this process's peak memory in GiB."""
    base = BaseModelFolder.load(Path(folder, "base"))
    started = time.perf_counter()
    train_set = random_images(base.input.size, TRAINING_IMAGES)
    val_set = random_images(base.input.size, VALIDATION_IMAGES)
    result = train(base, train_set, val_set, TrainSettings(epochs=EPOCHS, device="cpu"), Path(folder, "run"))
    seconds = time.perf_counter() - started
    images_per_second = max(epoch.images_per_second for epoch in result.history)
    print(1 / images_per_second, seconds, resident_mib(os.getpid(), peak=True) / 1024)


def create_plain_step(base: BaseModelFolder, images: DecodedImages) -> Callable[[], None]:
    """Create a training step that does nothing but its arithmetic."""
    cpu = torch.device("cpu")
    network = build_model(base)
    set_training_mode(network)
    trainable = [parameter for parameter in network.parameters() if parameter.requires_grad]
    optimiser = torch.optim.AdamW(trainable, lr=1e-4)
    inputs = preprocess(images.images, base.input)

    def step() -> None:
        optimiser.zero_grad()
        with autocast(cpu, training_dtype(cpu, base)):
            logits = network(inputs)
        functional.cross_entropy(logits.float(), images.labels).backward()
        optimiser.step()

    return step


def random_images(size: int, count: int) -> DecodedImages:
    images = torch.randint(0, 256, (count, 3, size, size), dtype=torch.uint8)
    return DecodedImages(images, torch.arange(count) % len(CLASSES), (ImageRecord(Path(), CLASSES[:1]),) * count, ())


if __name__ == "__main__":
    main()
