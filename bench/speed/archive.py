"""Peak anonymous memory of the data check, a training epoch and an evaluation, with small and large archives.

    python -m bench.speed.archive --images 5000 50000

The network is tiny, so that what grows with the archive stands out. Anonymous memory leaves out the pages of mapped
files, which Linux drops when it needs room. The temporary folder needs 150 kB of disk for each image.
"""

import io
import multiprocessing
import re
import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path

import numpy as np
from PIL import Image

from agent.state_folder import StateFolder
from bench.common.cli import create_parser
from bench.common.tables import print_table
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import DINOV2_CONFIGS, Dinov2Config
from datavector.commands.main import command_line
from datavector.data import ImageDataset, ManifestOptions
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector_trials.simulation.api import simulate

ARCHITECTURE = "dinov2_narrow"
SHAPE = Dinov2Config(width=8, blocks=2, heads=1)
SIZE = 224
CLASSES = ("dark", "light")
SAMPLE_SECONDS = 0.01


def draw_archive(folder: Path, count: int) -> Path:
    """Write images that all differ, and return their manifest. They are small, as decoding scales them anyway."""
    folder.mkdir()
    random = np.random.default_rng(count)
    rows = ["file,label,patient"]
    for number in range(count):
        pixels = random.integers(0, 200, (16, 16, 3), dtype=np.uint8) + np.uint8(50 * (number % 2))
        Image.fromarray(pixels).save(folder / f"{number}.png")
        rows.append(f"{number}.png,{CLASSES[number % 2]},p{number}")
    (folder / "manifest.csv").write_text("\n".join(rows), encoding="utf-8")
    return folder / "manifest.csv"


def prepare_models(folder: Path, manifest: Path) -> None:
    """Create a release, a state folder with its base model, and a base model with a frozen block."""
    simulate(
        manifest,
        output=folder,
        hospitals=2,
        dirichlet_alpha=100,
        rows="merged",
        generations=0,
        epochs=1,
        architecture=ARCHITECTURE,
        weights="random",
        size=SIZE,
    )
    base = BaseModelFolder.load(folder / "work/base")
    shutil.copytree(base.path, StateFolder(folder / "state").base(base.digest))
    (folder / "agent.toml").write_text(f'state = "{folder / "state"}"', encoding="utf-8")


def check(models: Path, manifest: Path) -> None:
    command_line()(["check", str(manifest), f"--base={models / 'work/base'}"], standalone_mode=False)


def train_epoch(models: Path, manifest: Path) -> None:
    base = BaseModelFolder.load(models / "work/base")
    dataset = ImageDataset.read(manifest, ManifestOptions(classes=base.classes))
    images = dataset.decode(base.input, cache=manifest.with_name("cache"))
    train(base, images, None, TrainSettings(epochs=1, device="cpu"), manifest.parent / "training")


def evaluate(models: Path, manifest: Path) -> None:
    options = ["--all", "--unsigned", f"--config={models / 'agent.toml'}", f"--report={manifest.with_suffix('.html')}"]
    command_line()(["evaluate", str(models / "release"), str(manifest), *options], standalone_mode=False)


Task = Callable[[Path, Path], None]
TASKS: dict[str, Task] = {
    "check": check,
    "evaluate": evaluate,
    "One epoch": train_epoch,
}


def run(task: Task, models: Path, manifest: Path) -> None:
    DINOV2_CONFIGS[ARCHITECTURE] = SHAPE
    with redirect_stdout(io.StringIO()):
        task(models, manifest)


def peak_anonymous_mib(task: Task, models: Path, manifest: Path) -> float:
    """Run a task in a new process, and sample its memory."""
    process = multiprocessing.get_context("spawn").Process(target=run, args=(task, models, manifest))
    process.start()
    peak = 0
    while process.is_alive():
        if match := re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text(encoding="utf-8")):
            peak = max(peak, int(match[1]))
        process.join(SAMPLE_SECONDS)
    if process.exitcode:
        sys.exit(f"the task ended with exit code {process.exitcode}")
    return peak / 1024


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--images", type=int, nargs="+", default=[5000, 50_000])
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    arguments = parser.parse_args()
    rows = {}
    with tempfile.TemporaryDirectory() as folder:
        models = Path(folder, "models")
        peak_anonymous_mib(prepare_models, models, draw_archive(Path(folder, "study"), 120))
        manifests = [draw_archive(Path(folder, str(count)), count) for count in arguments.images]
        for name in arguments.tasks:
            peaks = [peak_anonymous_mib(TASKS[name], models, manifest) for manifest in manifests]
            rows[name] = [*(f"{peak:.0f}" for peak in peaks), f"{peaks[-1] / peaks[0]:.2f}"]
            print(name, *rows[name], file=sys.stderr)
    print_table("Peak anonymous memory, MiB", [*(f"{count:,} images" for count in arguments.images), "Ratio"], rows)


if __name__ == "__main__":
    main()
