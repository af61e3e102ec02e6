"""Speed on the CPU, as ratios within one run. Start it under `taskset -c 0` with OMP_NUM_THREADS=1.

    python -m bench.speed.cpu
    python -m bench.speed.cpu --against ../0.14.0 -- images.csv --epochs 3

The first compares a default training step with its linear layers' matrix products alone, in CPU time. The second runs
`datavector simulate` with the arguments after `--`, from this checkout and from another. They run at the same time, so
that a busy machine slows both alike.
"""

import argparse
import mmap
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from bench.common.resources import Usage, measure_command
from bench.common.tables import print_table
from bench.speed.network import BATCH_SIZE, CLASSES, random_images
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import CPU_INPUT_PIXELS
from datavector.backbones.factory import build_model
from datavector.base_creation.create_base import create_base
from datavector.training.device import CPU
from datavector.training.precision import training_dtype
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector.training.trainer import forward_logits

STEPS = 12
WARM_UP_STEPS = 3


class ProductRecorder(TorchDispatchMode):
    """Records the matrix products of a block, and repeats them. Those of equal shapes share their operands."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[Callable[[], object]] = []
        self._by_shapes: dict[object, Callable[[], object]] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (torch.ops.aten.mm.default, torch.ops.aten.addmm.default):
            shapes = tuple((operand.shape, operand.stride()) for operand in args[-2:])
            if shapes not in self._by_shapes:
                self._by_shapes[shapes] = partial(torch.mm, *(_copy_off_heap(operand) for operand in args[-2:]))
            self.calls.append(self._by_shapes[shapes])
        return func(*args, **(kwargs or {}))


def _copy_off_heap(tensor: torch.Tensor) -> torch.Tensor:
    """Copy a matrix into memory of its own. On the heap, it would keep glibc from trimming as it does in training."""
    memory = torch.frombuffer(mmap.mmap(-1, tensor.numel() * tensor.element_size()), dtype=tensor.dtype)
    is_transposed = not tensor.is_contiguous()
    copy = memory.view(tensor.shape[::-1]).T if is_transposed else memory.view(tensor.shape)
    return copy.copy_(tensor.detach())


def measure_step(base: BaseModelFolder, folder: Path) -> tuple[float, float]:
    """Return the median CPU seconds of a training step, and of its products, which are repeated after each step."""
    images = random_images(base.input.size, STEPS * BATCH_SIZE)
    dtype = training_dtype(CPU, base)
    with ProductRecorder() as recorder:
        forward_logits(build_model(base).train(), base, images.images[:BATCH_SIZE], (), dtype).sum().backward()
    step_seconds = []
    product_seconds = []
    step_began = 0.0

    def on_step(done: int, total: int) -> None:
        nonlocal step_began
        if total - done < STEPS - WARM_UP_STEPS:  # The head's initialisation counts as steps too.
            products_began = time.process_time()
            step_seconds.append(products_began - step_began)
            for call in recorder.calls:
                call()
            product_seconds.append(time.process_time() - products_began)
        step_began = time.process_time()

    train(base, images, None, TrainSettings(epochs=1, device="cpu"), folder, on_step=on_step)
    return statistics.median(step_seconds), statistics.median(product_seconds)


def measure_simulation(checkout: Path, output: Path, arguments: Sequence[str]) -> Usage:
    command = [sys.executable, "-P", "-m", "datavector", "simulate", *arguments, "--set", "training.device=cpu"]
    return measure_command(["env", f"PYTHONPATH={checkout.resolve()}", *command, "--output", str(output)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", type=Path, help="another checkout, whose `simulate` is compared with this one")
    parser.add_argument("--output", type=Path, help="a new folder in which to keep both simulations")
    parser.add_argument("arguments", nargs="*", help="of `datavector simulate`")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="dv-bench-") as name:
        folder = options.output or Path(name)
        if options.against is None:
            base = create_base(folder / "base", classes=CLASSES, weights="random", size=CPU_INPUT_PIXELS)
            step, products = measure_step(base, folder / "training")
            cells = [f"{step:.2f}", f"{products:.2f}", f"{step / products:.2f}"]
            print_table("CPU seconds", ("Step", "Its products", "Ratio"), {base.architecture: cells})
            return
        checkouts = {"this": Path(__file__).parents[2], "other": options.against}
        with ThreadPoolExecutor() as pool:
            runs = {
                title: pool.submit(measure_simulation, checkout, folder / title, options.arguments)
                for title, checkout in checkouts.items()
            }
        this, other = runs["this"].result(), runs["other"].result()
    rows = {
        title: [f"{mine:.0f}", f"{theirs:.0f}", f"{mine / theirs:.2f}"]
        for title, mine, theirs in (
            ("CPU seconds", this.cpu_seconds, other.cpu_seconds),
            ("Peak memory, MiB", this.peak_mib, other.peak_mib),
        )
    }
    print_table("simulate", ("This checkout", "The other", "Ratio"), rows)


if __name__ == "__main__":
    main()
