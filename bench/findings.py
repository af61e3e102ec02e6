"""Measures models with several labels an image, on chest films that are drawn here.

    python -m bench.findings --output RESULTS

Four hospitals know different findings. The table has the AUROC of each finding: of each hospital's own model; merged at
once, after hospitals came by, and after they trained on from the merged model (generation 1); and of one training with
everybody's films in one place. Each finding can be told from the picture alone; a model that has seen these films knows
nothing about real ones.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageDraw, ImageFilter

from bench.accuracy import Collection, Study, area
from datavector.artifacts.base_model import BaseModel
from datavector.backbones.factory import DEFAULT, build_model, create_base
from datavector.data import DecodedImages, ImageRecord
from datavector.evaluation.patient_counts import softmax
from datavector.labels import UNKNOWN, multilabel_classes
from datavector.release.export import write_graph
from datavector.training.settings import TrainSettings
from datavector.training.warm_start import WARM_START_EPOCHS, LabelledSplit, warm_start_base, warm_start_settings

FINDINGS = ("effusion", "cardiomegaly", "nodule", "opacity")
KNOWN = {  # which findings each hospital's readers look for
    "north": ("effusion", "cardiomegaly"),
    "south": ("effusion", "nodule"),
    "east": ("cardiomegaly", "nodule", "opacity"),
    "west": ("effusion", "cardiomegaly", "nodule"),
}
SITE = "site"
SHARE = 0.3  # of the films that show a finding
SIZE = 252  # pixels of a drawn film
FILMS, SITE_FILMS, TEST_FILMS = 150, 60, 600


def draw(findings: Sequence[int], random: np.random.Generator, look: np.random.Generator) -> Image.Image:
    """A film that shows the findings whose entry is 1.

    Args:
        look: of the hospital: its contrast, blur and noise.
    """
    effusion, cardiomegaly, nodule, opacity = findings
    film = Image.new("L", (SIZE, SIZE), int(random.uniform(150, 180)))
    pen, unit = ImageDraw.Draw(film), SIZE / 100
    shift = random.uniform(-3, 3, 2)

    def ellipse(x: float, y: float, width: float, height: float, grey: float) -> None:
        box = [x - width / 2 + shift[0], y - height / 2 + shift[1], x + width / 2 + shift[0], y + height / 2 + shift[1]]
        pen.ellipse([each * unit for each in box], fill=int(grey))

    air = random.uniform(40, 70)
    for x in (28, 72):
        ellipse(x, 48, random.uniform(30, 34), 66, air)
    for rib in range(8):
        y = (18 + 8 * rib + shift[1]) * unit
        for x in (12, 55):
            box = [(x + shift[0]) * unit, y, (x + 33 + shift[0]) * unit, y + 14 * unit]
            pen.arc(box, 190, 350, fill=int(air + random.uniform(18, 30)), width=int(1.5 * unit))
    ellipse(54, 62, random.uniform(33, 41) if cardiomegaly else random.uniform(26, 35), 30, 185)
    if effusion:
        x, top = random.choice([28, 72]), random.uniform(71, 77) + shift[1]  # it hides the lung's lower end
        pen.rectangle([each * unit for each in (x - 17, top, x + 17, 83)], fill=int(random.uniform(140, 180)))
    if nodule:
        x, y, width = random.choice([22, 78]) + random.uniform(-3, 3), random.uniform(26, 48), random.uniform(3, 5)
        ellipse(x, y, width, width, air + random.uniform(25, 60))
    if opacity:
        haze = Image.new("L", film.size, 0)
        x, y = random.choice([27, 73]), random.uniform(30, 50)
        box = [each * unit for each in (x - 13, y - 10, x + 13, y + 10)]
        ImageDraw.Draw(haze).ellipse(box, fill=int(random.uniform(20, 60)))
        film.paste(190, mask=haze.filter(ImageFilter.GaussianBlur(5 * unit)))
    film = film.filter(ImageFilter.GaussianBlur(look.uniform(0.4, 1.2) * unit / 2))
    values = np.asarray(film, dtype=np.float64) * look.uniform(0.8, 1.1) + look.uniform(-20, 20)
    values += random.normal(0, look.uniform(8, 16), values.shape)
    return Image.fromarray(values.clip(0, 255).astype(np.uint8))


def films(place: str, number: int, size: int, seed: int, known: Sequence[str] = FINDINGS) -> DecodedImages:
    """Films of a hospital with the labels that its readers know."""
    random = np.random.default_rng([seed, *place.encode()])
    there = (random.random((number, len(FINDINGS))) < SHARE).astype(np.int64)
    pixels = np.empty((number, 3, size, size), dtype=np.uint8)
    for index, findings in enumerate(there):
        look = np.random.default_rng([*place.encode()] if place != "test" else [index % len(KNOWN), 5])
        film = draw(findings, random, look).resize((size, size), Image.Resampling.BILINEAR)
        pixels[index] = np.asarray(film)
    there[:, [finding not in known for finding in FINDINGS]] = UNKNOWN
    records = tuple(ImageRecord(Path(f"{place}-{index}"), (), group=f"{place}-{index}") for index in range(number))
    return DecodedImages(torch.from_numpy(pixels), torch.from_numpy(there), records, ())


class Films(Study):
    """The trainings and merges of one seed."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.folder, self.seed, self.collection = folder, seed, Collection("", "", "", 0, 0, 1)
        folder.mkdir(parents=True, exist_ok=True)
        self.base = self._taught()
        size = self.base.input.size
        self.settings = TrainSettings(seed=seed).with_recipe_defaults(self.base.recipe)
        self.test = self.seen(films("test", TEST_FILMS, size, seed), "test")
        self.training, self.validation = {}, {}
        for name, known in KNOWN.items():
            every = self.seen(films(name, FILMS, size, seed, known), name)
            cut = len(every) * 17 // 20
            self.training[name], self.validation[name] = (_part(every, part) for part in (slice(cut), slice(cut, None)))

    def _taught(self) -> BaseModel:
        path = self.folder / "base"
        if not (path / "graph.onnx").is_file():
            untaught = create_base(
                self.folder / "untaught", architecture=DEFAULT, classes=multilabel_classes(FINDINGS), seed=self.seed
            )
            own = films(SITE, SITE_FILMS, untaught.input.size, self.seed)
            lesson = LabelledSplit(_part(own, slice(SITE_FILMS * 4 // 5)), _part(own, slice(SITE_FILMS * 4 // 5, None)))
            settings = warm_start_settings(untaught, WARM_START_EPOCHS, self.seed)
            base = warm_start_base(untaught, lesson, path, settings=settings, folder=self.folder / "teaching")
            write_graph(base, build_model(base))
        return BaseModel.load(path)

    def run(self) -> None:
        self._keep("the site's films alone", lambda: self.answers(self.base.path / "base.safetensors"))
        vectors = [self.vector(name) for name in self.training]
        for name, vector in zip(self.training, vectors, strict=True):
            self._keep(f"alone: {name}", lambda vector=vector: self._own(vector))
        first = self._released(self.base, vectors, "mean", "mean")
        self._generations(first, [*self.training], "", most=1)
        self._keep("pooled", self._pooled)


def _part(images: DecodedImages, part: slice) -> DecodedImages:
    return replace(images, images=images.images[part], labels=images.labels[part], records=images.records[part])


def print_table(study: Films) -> None:
    """Prints the AUROC of each finding, and their mean; a finding that a hospital does not know is in brackets."""
    print(f"{'':<36}" + "".join(f"{finding:>14}" for finding in (*FINDINGS, "mean")))
    labels = study.test.labels.numpy()
    for path in sorted((study.folder / "said").glob("*.npy")):
        scores = softmax(np.load(path), 2)[:, 1::2]
        areas = [area(scores[:, place], labels[:, place] == 1) for place in range(len(FINDINGS))]
        own = KNOWN.get(path.stem.removeprefix("alone: "), FINDINGS)
        cells = [
            f"{each:.3f}" if finding in own else f"({each:.3f})" for finding, each in zip(FINDINGS, areas, strict=True)
        ]
        print(f"{path.stem:<36}" + "".join(f"{cell:>14}" for cell in (*cells, f"{np.mean(areas):.3f}")))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, required=True)
    parser.add_argument("--seeds", type=int, default=1)
    chosen = parser.parse_args()
    for seed in range(chosen.seeds):
        study = Films(chosen.output / str(seed), seed)
        study.run()
        print_table(study)


if __name__ == "__main__":
    main()
