"""Measures models of cases: ten real MR slices have one label, and two to four of them decide it.

    python -m bench.cases DATA/brain-mri --output RESULTS

A finding: gliomas among slices with meningiomas. Three exclusive diagnoses: one kind of tumour among healthy slices.
The table has the AUROC of the finding, and the balanced accuracy of the diagnoses, on 400 cases of other slices.
With `--mean` the answer about a case is the mean over its slices instead of the soft maximum.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
from numpy.typing import NDArray

from bench.accuracy import Collection, Study, area
from datavector.artifacts.base_model import BaseModel
from datavector.backbones.factory import DEFAULT, build_model, create_base, load_weights
from datavector.case_pooling import SHARPNESS, pool_logits
from datavector.data import DecodedImages, ImageDataset, ImageRecord
from datavector.data.index.loader import read_records
from datavector.data.records import collect_classes
from datavector.evaluation.classification import balanced_accuracy
from datavector.labels import Classes, multilabel_classes
from datavector.release.export import write_graph
from datavector.training.inference import ModelOutputs, run_inference
from datavector.training.settings import TrainSettings
from datavector.training.warm_start import WARM_START_EPOCHS, LabelledSplit, warm_start_base, warm_start_settings

SLICES, SHOWING = 10, (2, 5)  # of a case, and of those the ones that show it: from 2 up to, not including, 5
TUMOURS = ("glioma", "meningioma", "pituitary")
TASKS = {  # the classes, the slices of each that show it, and all others
    "finding": (multilabel_classes(["glioma"], pictures=SLICES), ("meningioma", "glioma"), "meningioma"),
    "diagnosis": (Classes(TUMOURS, pictures=SLICES), TUMOURS, "no_tumor"),
}
HOSPITALS, SITE_CASES, TEST_CASES = ("north", "south", "east", "west"), 60, 400
MEAN = 0.05  # a sharpness that makes the soft maximum a mean


class Slices(Study):
    """The trainings and merges of one task, with so many cases a hospital."""

    def __init__(self, data: Path, folder: Path, task: str, cases: int, seed: int) -> None:
        self.folder, self.seed, self.collection = folder, seed, Collection("", "", "", 0, 0, 1)
        self.classes, self.showing, self.other = TASKS[task]
        folder.mkdir(parents=True, exist_ok=True)
        records = read_records(data)
        names = collect_classes(records)
        untaught = create_base(
            folder / "untaught", architecture=DEFAULT, classes=self.classes, seed=seed, fit="stretch", mirror="both"
        )
        slices = ImageDataset(records, names).decode(untaught.input)
        random = np.random.default_rng(seed)
        kind = {name: slices.labels.numpy() == place for place, name in enumerate(names)}
        is_test = np.array([record.split == "test" for record in slices.records])
        parts: dict[str, dict[str, NDArray[np.int64]]] = {name: {} for name in (*HOSPITALS, "site")}
        for name, own in kind.items():
            shares = np.array_split(random.permutation(np.flatnonzero(own & ~is_test)), len(parts))
            for part, share in zip(parts.values(), shares, strict=True):
                part[name] = share
        self.base = self._taught(untaught, slices, self._draw(parts["site"], SITE_CASES, random))
        self.settings = TrainSettings(seed=seed).with_recipe_defaults(self.base.recipe)
        seen = self.seen(slices, "slices")
        self.training, self.validation = {}, {}
        for name in HOSPITALS:
            chosen, labels = self._draw(parts[name], cases, random)
            cut = cases * 17 // 20
            self.training[name] = self._cases(seen, chosen[:cut], labels[:cut])
            self.validation[name] = self._cases(seen, chosen[cut:], labels[cut:])
        self.tested, labels = self._draw(
            {name: np.flatnonzero(own & is_test) for name, own in kind.items()}, TEST_CASES, random
        )
        self.test = replace(
            self._cases(seen, self.tested[:0], labels[:0]), images=seen.images, labels=torch.from_numpy(labels)
        )

    def _draw(
        self, slices: dict[str, NDArray[np.int64]], cases: int, random: np.random.Generator
    ) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """The slices of cases, shape (cases, SLICES), and the cases' labels."""
        labels = np.arange(cases) % len(self.showing)
        chosen = np.stack([random.choice(slices[self.other], SLICES, replace=False) for _ in labels])
        for case, label in zip(chosen, labels, strict=True):
            count = random.integers(*SHOWING)
            case[:count] = random.choice(slices[self.showing[label]], count, replace=False)
        return chosen, labels[:, None] if self.classes.is_multilabel else labels

    def _cases(self, slices: DecodedImages, chosen: NDArray[np.int64], labels: NDArray[np.int64]) -> DecodedImages:
        records = tuple(ImageRecord(Path(f"{index}"), (), group=f"{index}") for index in range(len(chosen)))
        images = slices.images[torch.from_numpy(chosen.ravel())]
        return DecodedImages(images, torch.from_numpy(labels), records, (), (SLICES,) * len(chosen))

    def _taught(
        self, untaught: BaseModel, slices: DecodedImages, site: tuple[NDArray[np.int64], NDArray[np.int64]]
    ) -> BaseModel:
        path, cut = self.folder / "base", SITE_CASES * 4 // 5
        if not (path / "graph.onnx").is_file():
            chosen, labels = site
            lesson = LabelledSplit(
                self._cases(slices, chosen[:cut], labels[:cut]), self._cases(slices, chosen[cut:], labels[cut:])
            )
            settings = warm_start_settings(untaught, WARM_START_EPOCHS, self.seed)
            base = warm_start_base(untaught, lesson, path, settings=settings, folder=self.folder / "teaching")
            write_graph(base, build_model(base))
        return BaseModel.load(path)

    def answers(self, weights: Path, base: BaseModel | None = None) -> ModelOutputs:
        """The answers to the test cases. Each slice is in several, and is asked about once."""
        network, (own, places) = build_model(self.base), np.unique(self.tested, return_inverse=True)
        load_weights(network, base or self.base, weights)
        found = run_inference(network, self.base, self.test.images[torch.from_numpy(own)])
        logits = found.logits.numpy()[places.ravel()]
        joined = pool_logits(logits, (SLICES,) * len(self.tested), is_multilabel=self.classes.is_multilabel)
        return replace(found, logits=torch.from_numpy(joined))

    def run(self) -> None:
        self._keep("the site's cases alone", lambda: self.answers(self.base.path / "base.safetensors"))
        vectors = [self.vector(name) for name in self.training]
        for name, vector in zip(self.training, vectors, strict=True):
            self._keep(f"alone: {name}", lambda vector=vector: self._own(vector))
        self._released(self.base, vectors, "mean", "mean")

    def show(self) -> None:
        """Prints the figure of each model, and half of its 95 % interval."""
        truth = self.test.labels.numpy().ravel()
        for path in sorted((self.folder / "said").glob("*.npy")):
            logits, drawn = np.load(path), np.random.default_rng(0).integers(len(truth), size=(1000, len(truth)))
            spread = np.percentile([self._score(logits[draw], truth[draw]) for draw in drawn], (2.5, 97.5))
            print(f"{path.stem:<40}{self._score(logits, truth):.3f} ±{np.diff(spread)[0] / 2:.3f}")

    def _score(self, logits: NDArray[np.float32], truth: NDArray[np.int64]) -> float:
        if self.classes.is_multilabel:
            return area(logits[:, 1] - logits[:, 0], truth == 1)
        confusion = np.zeros((len(self.classes),) * 2, dtype=np.int64)
        np.add.at(confusion, (truth, logits.argmax(axis=1)), 1)
        return balanced_accuracy(confusion)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--output", type=Path, required=True)
    parser.add_argument("--task", choices=TASKS, default="finding")
    parser.add_argument("--cases", type=int, default=120, help="of each hospital")
    parser.add_argument("--mean", action="store_true")
    parser.add_argument("--seed", type=int, default=0)
    chosen = parser.parse_args()
    name = f"{chosen.task}-{chosen.cases}-{'mean' if chosen.mean else 'maximum'}-{chosen.seed}"
    sharpness = MEAN if chosen.mean else SHARPNESS
    with (
        patch("datavector.case_pooling.SHARPNESS", sharpness),
        patch("datavector.backbones.factory.SHARPNESS", sharpness),
    ):
        study = Slices(chosen.data, chosen.output / name, chosen.task, chosen.cases, chosen.seed)
        study.run()
        print(name)
        study.show()


if __name__ == "__main__":
    main()
