"""Full fine-tuning on cases: what a step costs, and whether patch dropout hides small lesions.

    python -m bench.models.case_training cost 64
    python -m bench.models.case_training dropout 0.5 0

`cost` trains on random cases of that many images, and prints a step's CPU time and the process's peak memory. `dropout`
trains once with each fraction of dropped patches, on short stacks of the synthetic CT of `bench.models.studies`. In
half of the stacks, one slice shows a lesion of about the size of a patch.
"""

import os
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch.nn import functional

from bench.common.cli import create_parser
from bench.common.resources import resident_mib
from bench.common.tables import print_table
from bench.models.studies import SLICES, draw_volume
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import CPU_INPUT_PIXELS
from datavector.backbones.factory import build_model, load_weights
from datavector.base_creation.create_base import create_base
from datavector.data import DecodedImages, ImageRecord
from datavector.evaluation.bootstrap import auroc
from datavector.labels import Classes
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train

CLASSES = ("no lesion", "lesion")
WINDOW = (-160, 240)  # Hounsfield units
STACK_SLICES = 4
TRAINING_STACKS = 80
TEST_STACKS = 60
EPOCHS = 4


def as_cases(images: torch.Tensor, case_size: int) -> DecodedImages:
    """Group consecutive images into cases, of which every second is labelled "lesion"."""
    labels = torch.arange(len(images) // case_size) % 2
    records = tuple(ImageRecord(Path(str(number)), (CLASSES[label],)) for number, label in enumerate(labels))
    return DecodedImages(images, labels, records, (), (case_size,) * len(labels))


def measure_cost(case_size: int, folder: Path) -> None:
    base = create_base(
        folder / "base", classes=Classes(CLASSES, max_images=case_size), weights="random", size=CPU_INPUT_PIXELS
    )
    case_count = TrainSettings().with_case_batch_size([case_size]).batch_size
    images = torch.randint(256, (case_count * case_size, 3, base.input.size, base.input.size), dtype=torch.uint8)
    times: list[float] = []
    train(
        base,
        as_cases(images, case_size),
        None,
        TrainSettings(epochs=2, device="cpu"),  # of one step each; only the second has the optimizer's state
        folder / "training",
        min_class_size=1,
        on_step=lambda *_: times.append(time.process_time()),
        on_epoch=lambda report: times.append(time.process_time()) if report.epoch == 1 else None,
    )
    cells = [str(len(images)), f"{times[-1] - times[-2]:.1f}", f"{resident_mib(os.getpid(), peak=True):.0f}"]
    print_table("Images per case", ("Images per step", "CPU seconds", "Peak memory, MiB"), {str(case_size): cells})


def draw_stacks(count: int, seed: int, base: BaseModelFolder) -> DecodedImages:
    stacks = []
    for number in range(count):
        random = np.random.default_rng([seed, number])
        volume, lesion_slices = draw_volume(random, has_lesion=True)
        shown = random.permutation(np.setdiff1d(range(SLICES), lesion_slices))[:STACK_SLICES]
        if number % 2:
            shown[0] = random.choice(lesion_slices)
        stacks.append(np.interp(volume[shown], WINDOW, (0, 255)))
    slices = functional.interpolate(torch.tensor(np.concatenate(stacks))[:, None], base.input.size, mode="area")
    return as_cases(slices.round().byte().repeat(1, 3, 1, 1), STACK_SLICES)


def measure_dropout(fractions: Sequence[float], folder: Path) -> None:
    base = create_base(folder / "base", classes=Classes(CLASSES, max_images=STACK_SLICES), size=CPU_INPUT_PIXELS)
    training, test = draw_stacks(TRAINING_STACKS, 0, base), draw_stacks(TEST_STACKS, 1, base)
    has_lesion = test.labels.numpy() == 1
    rows = {}
    for fraction in fractions:
        variant = replace(base, recipe=replace(base.recipe, patch_dropout=fraction))
        result = train(variant, training, None, TrainSettings(epochs=EPOCHS), folder / str(fraction))
        model = build_model(base)
        load_weights(model, base, result.weights)
        outputs = run_inference(model, base, test.images, case_sizes=test.case_sizes)
        area = auroc(outputs.logits.diff().numpy()[:, 0], has_lesion, np.ones((1, TEST_STACKS)))[0]
        decisive_slices = outputs.image_logits.diff().view(TEST_STACKS, STACK_SLICES).argmax(dim=1).numpy()
        rows[str(fraction)] = [f"{area:.3f}", f"{np.sum(decisive_slices[has_lesion] == 0)} of {has_lesion.sum()}"]
    print_table("Patch dropout", ("AUROC", "The decisive slice shows the lesion"), rows)


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("measurement", choices=("cost", "dropout"))
    parser.add_argument("values", type=float, nargs="+")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="dv-bench-") as folder:
        if arguments.measurement == "cost":
            measure_cost(int(arguments.values[0]), Path(folder))
        else:
            measure_dropout(arguments.values, Path(folder))


if __name__ == "__main__":
    main()
