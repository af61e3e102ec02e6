"""Measures what a base model's network costs: at hospitals, and where a release is used.

`python -m bench.network` prints a column for each architecture. Weights are random, which are as fast as others.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from torch.nn import functional

from datavector.artifacts.base_model import BaseModel
from datavector.backbones.factory import build_model, create_base, preprocess
from datavector.data import DecodedImages, ImageRecord
from datavector.release.export import write_graph
from datavector.release.onnx_graph import fill_graph
from datavector.release.onnx_session import open_model
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train

NETWORKS = {  # architecture and blocks, by column
    "dinov2_small": ("dinov2_small", None),
    "with --blocks 2": ("dinov2_small", 2),
    "efficientnet_lite0": ("efficientnet_lite0", None),
}
CLASSES = ("a", "b", "c", "d")
IMAGES, VALIDATION, BATCH = 100, 15, 16  # of a hospital
TIMES = 5  # of which the fastest counts


def main() -> None:
    rows: dict[str, list[str]] = {}
    for architecture, blocks in NETWORKS.values():
        with tempfile.TemporaryDirectory(prefix="dv-bench-") as folder:
            base = create_base(
                Path(folder, "base"), architecture=architecture, classes=CLASSES, weights="random", blocks=blocks
            )
            for name, value in measure(base, Path(folder)).items():
                rows.setdefault(name, []).append(value)
    print(f"\n{'':<52}" + "".join(f"{column:>20}" for column in NETWORKS))
    for name, values in rows.items():
        print(f"{name:<52}" + "".join(f"{value:>20}" for value in values))


def measure(base: BaseModel, folder: Path) -> dict[str, str]:
    images = draw(base.input.size, BATCH)
    network = build_model(base)
    forward = fastest(lambda: run_inference(network, base, images.images)) / BATCH
    plain = fastest(plain_step(base, images)) / BATCH
    found = {
        "forward, ms an image": f"{1000 * forward:.1f}",
        "training step in plain PyTorch, ms an image": f"{1000 * plain:.1f}",
    }
    code = f"from bench.network import hospital; from pathlib import Path; hospital(Path({str(folder)!r}))"
    said = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, check=True).stdout
    step, seconds, memory = (float(each) for each in said.split()[-3:])
    found |= {
        "the same in DataVector": f"{1000 * step:.1f} ({step / plain:.2f} x)",
        f"a hospital of {IMAGES} images, s": f"{seconds:.0f}",
        "its memory, GiB": f"{memory:.1f}",
        "its vector, MB": f"{base.vector_layout.size / 1e6:.1f}",
    }
    write_graph(base, build_model(base))
    session = open_model(fill_graph(base, base.path / "base.safetensors").SerializeToString())
    for batch in (1, 32):
        pixels = np.zeros((batch, 200, 200, 3), dtype=np.uint8)
        seconds = fastest(lambda pixels=pixels: session.run(["probabilities"], {"images": pixels})) / batch
        found[f"a release in ONNX Runtime, batch {batch}, ms an image"] = f"{1000 * seconds:.1f}"
    return found


def hospital(folder: Path) -> None:
    """Trains as a hospital does, in a process of its own.

    Prints the seconds of a training step for an image, the seconds in all, and the peak memory in GiB.
    """
    import resource

    base, started = BaseModel.load(folder / "base"), time.perf_counter()
    sets = draw(base.input.size, IMAGES), draw(base.input.size, VALIDATION)
    result = train(base, *sets, TrainSettings(device="cpu"), folder / "run")
    seconds, rate = time.perf_counter() - started, max(each.images_per_second for each in result.history)
    print(1 / rate, seconds, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20)


def plain_step(base: BaseModel, images: DecodedImages) -> Callable[[], None]:
    """A training step with nothing but its arithmetic. What frozen layers make of the images is computed before."""
    network = build_model(base).train()
    learning = [each for each in network.parameters() if each.requires_grad]
    optimiser = torch.optim.AdamW(learning, lr=1e-4)
    seen = preprocess(images.images, base.input)
    if base.caches_activations:
        with torch.no_grad():
            seen = network.embed(seen)  # type: ignore[operator]

    def step() -> None:
        optimiser.zero_grad()
        functional.cross_entropy(network(seen), images.labels).backward()
        optimiser.step()

    return step


def draw(size: int, count: int) -> DecodedImages:
    images = torch.randint(0, 256, (count, 3, size, size), dtype=torch.uint8)
    return DecodedImages(images, torch.arange(count) % len(CLASSES), (ImageRecord(Path(), CLASSES[:1]),) * count, ())


def fastest(work: Callable[[], object]) -> float:
    """Seconds of the fastest of some runs, after one to warm up."""
    work()
    times = []
    for _ in range(TIMES):
        started = time.perf_counter()
        work()
        times.append(time.perf_counter() - started)
    return min(times)


if __name__ == "__main__":
    main()
