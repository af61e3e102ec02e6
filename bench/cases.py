"""Case-level models: ten real MR slices share one label, and two to four of them decide it.

    python -m bench.cases DATA/brain-mri --output RESULTS --task finding

The task `finding` has gliomas among slices with meningiomas. The task `diagnosis` has one of three kinds of tumour
among healthy slices. Test cases are made of other slices. With `--mean`, a case's logits are the mean over its slices
instead of their soft maximum.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
from numpy.typing import NDArray

from bench.cli import create_training_parser
from bench.runs import TrainingOptions, base_model_from_pixels, create_federation, with_generations
from bench.tables import evaluate_provisional_head, print_saved_models
from datavector.artifacts.base_model import Input
from datavector.case_pooling import SHARPNESS
from datavector.data import DecodedImages, ImageDataset, ImageRecord
from datavector.data.index.loader import read_records
from datavector.data.records import collect_classes
from datavector.labels import Classes, multilabel_classes
from datavector.simulation.experiment import Experiment
from datavector.simulation.federation import Federation
from datavector.simulation.hospital import Hospital
from datavector.simulation.options import RowKind
from datavector.training.warm_start import LabelledSplit

SLICES_PER_CASE = 10
MIN_DECISIVE_SLICES = 2
MAX_DECISIVE_SLICES = 4
TUMOURS = ("glioma", "meningioma", "pituitary")
HOSPITALS = ("north", "south", "east", "west")
AGGREGATOR = "aggregator"
AGGREGATOR_CASES = 60
MEAN_SHARPNESS = 0.05  # makes the soft maximum a mean

SlicesByLabel = Mapping[str, NDArray[np.int64]]
"""Indices of slices, by their label in the data set."""


@dataclass(frozen=True)
class Task:
    """A way to compose cases of slices.

    Attributes:
        decisive_labels: for each label of a case, the label of its decisive slices.
        background_label: the label of all other slices.
    """

    classes: Classes
    decisive_labels: Sequence[str]
    background_label: str


TASKS = {
    "finding": Task(multilabel_classes(["glioma"], max_images=SLICES_PER_CASE), ("meningioma", "glioma"), "meningioma"),
    "diagnosis": Task(Classes(TUMOURS, max_images=SLICES_PER_CASE), TUMOURS, "no_tumor"),
}


@dataclass(frozen=True)
class Cases:
    """The indices of each case's slices, shape (cases, SLICES_PER_CASE), and the cases' labels."""

    slices: NDArray[np.int64]
    labels: NDArray[np.int64]

    @classmethod
    def draw(cls, task: Task, pool: SlicesByLabel, count: int, random: np.random.Generator) -> Cases:
        labels = np.arange(count) % len(task.decisive_labels)
        slices = np.stack([random.choice(pool[task.background_label], SLICES_PER_CASE, replace=False) for _ in labels])
        for case, label in zip(slices, labels.tolist(), strict=True):
            decisive = random.integers(MIN_DECISIVE_SLICES, MAX_DECISIVE_SLICES + 1)
            case[:decisive] = random.choice(pool[task.decisive_labels[label]], decisive, replace=False)
        return cls(slices, labels[:, None] if task.classes.is_multilabel else labels)

    def images(self, pixels: torch.Tensor, part: slice) -> DecodedImages:
        """Gather some of the cases from the pixels of all slices. Each case is a patient."""
        slices = self.slices[part]
        records = tuple(ImageRecord(Path(f"{index}"), (), group=f"{index}") for index in range(len(slices)))
        images = pixels[torch.from_numpy(slices.ravel())]
        return DecodedImages(images, torch.from_numpy(self.labels[part]), records, (), (SLICES_PER_CASE,) * len(slices))

    def split(self, pixels: torch.Tensor, training_cases: int) -> tuple[DecodedImages, DecodedImages]:
        return self.images(pixels, slice(training_cases)), self.images(pixels, slice(training_cases, None))


def divide_slices(records: Sequence[ImageRecord], random: np.random.Generator) -> dict[str, SlicesByLabel]:
    """Divide the training slices of each label evenly among the hospitals and the aggregator; and "test"."""
    labels = np.array([record.label for record in records])
    is_test = np.array([record.split == "test" for record in records])
    owners = (*HOSPITALS, AGGREGATOR)
    pools: dict[str, dict[str, NDArray[np.int64]]] = {owner: {} for owner in (*owners, "test")}
    for label in collect_classes(records):
        shares = np.array_split(random.permutation(np.flatnonzero((labels == label) & ~is_test)), len(owners))
        for owner, share in zip(owners, shares, strict=True):
            pools[owner][label] = share
        pools["test"][label] = np.flatnonzero((labels == label) & is_test)
    return dict(pools)


def create_case_federation(folder: Path, arguments: argparse.Namespace) -> Federation:
    task = TASKS[arguments.task]
    options = TrainingOptions.from_arguments(arguments)
    options.network.update({"fit": "stretch", "mirror": "both"})
    records = read_records(arguments.data)
    random = np.random.default_rng(arguments.seed)
    pools = divide_slices(records, random)
    reference_cases = Cases.draw(task, pools[AGGREGATOR], AGGREGATOR_CASES, random)

    @cache
    def pixels(input: Input) -> torch.Tensor:
        return ImageDataset(records, collect_classes(records)).decode(input, max_corrupt=0).images

    def reference_set(input: Input) -> LabelledSplit:
        return LabelledSplit(*reference_cases.split(pixels(input), AGGREGATOR_CASES * 4 // 5))

    base = base_model_from_pixels(folder, task.classes, reference_set, arguments.seed, options)
    settings = options.agent_settings(arguments.seed)
    hospitals = {}
    for name in HOSPITALS:
        cases = Cases.draw(task, pools[name], arguments.cases, random)
        train, val = cases.split(pixels(base.input), arguments.cases * 85 // 100)
        hospitals[name] = Hospital.from_images(train, val, base, settings)
    test = Cases.draw(task, pools["test"], arguments.test_cases, random).images(pixels(base.input), slice(None))
    return create_federation(folder, base, hospitals, test, settings)


def main() -> None:
    parser = create_training_parser(__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--task", choices=TASKS, default="finding")
    parser.add_argument("--cases", type=int, default=120, help="of each hospital")
    parser.add_argument("--test-cases", type=int, default=400)
    parser.add_argument("--mean", action="store_true")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    name = f"{arguments.task}-{arguments.cases}-{'mean' if arguments.mean else 'maximum'}-{arguments.seed}"
    sharpness = MEAN_SHARPNESS if arguments.mean else SHARPNESS
    with (
        patch("datavector.case_pooling.SHARPNESS", sharpness),
        patch("datavector.backbones.factory.SHARPNESS", sharpness),
        patch("datavector.release.export.SHARPNESS", sharpness),
    ):
        federation = create_case_federation(arguments.output / name, arguments)
        experiment = Experiment(with_generations(federation, 0))
        experiment.run({RowKind.BASE, RowKind.ALONE, RowKind.MERGED})
        evaluate_provisional_head(experiment, 0)
    print_saved_models(federation)


if __name__ == "__main__":
    main()
