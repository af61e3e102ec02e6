"""Multi-label models, on synthetic chest films of four hospitals that label different findings.

    python -m bench.findings --output RESULTS

The table has the AUROC of each finding; in parentheses where a hospital does not label it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from bench.chest_films import FINDINGS, PREVALENCE, draw_film, scanner_of_test_film
from bench.cli import create_training_parser
from bench.runs import TrainingOptions, base_model_from_pixels, create_federation, with_generations
from bench.tables import evaluate_provisional_head, print_table
from datavector.artifacts.base_model import Input
from datavector.data import DecodedImages, ImageRecord
from datavector.labels import UNKNOWN, multilabel_classes
from datavector.simulation.experiment import Experiment, alone_name
from datavector.simulation.federation import Federation
from datavector.simulation.hospital import Hospital
from datavector.simulation.metrics import auroc
from datavector.simulation.options import RowKind
from datavector.training.warm_start import LabelledSplit

LABELLED_FINDINGS = {
    "north": ("effusion", "cardiomegaly"),
    "south": ("effusion", "nodule"),
    "east": ("cardiomegaly", "nodule", "opacity"),
    "west": ("effusion", "cardiomegaly", "nodule"),
}
AGGREGATOR = "site"  # seeds the aggregator's films
TEST = "test"
AGGREGATOR_FILMS = 60
TEST_FILMS_PER_TRAINING_FILM = 4


def draw_films(owner: str, count: int, size: int, seed: int, labelled: Sequence[str] = FINDINGS) -> DecodedImages:
    """Draw the films of a hospital, the aggregator or the test set. Findings that are not `labelled` are UNKNOWN."""
    random = np.random.default_rng([seed, *owner.encode()])
    labels = (random.random((count, len(FINDINGS))) < PREVALENCE).astype(np.int64)
    pixels = np.empty((count, 3, size, size), dtype=np.uint8)
    for index, findings in enumerate(labels):
        scanner = scanner_of_test_film(index) if owner == TEST else np.random.default_rng([*owner.encode()])
        film = draw_film(findings, random, scanner)
        pixels[index] = np.asarray(film.resize((size, size), Image.Resampling.BILINEAR))
    labels[:, [finding not in labelled for finding in FINDINGS]] = UNKNOWN
    records = tuple(ImageRecord(Path(f"{owner}-{index}"), (), group=f"{owner}-{index}") for index in range(count))
    return DecodedImages(torch.from_numpy(pixels), torch.from_numpy(labels), records, ())


def create_film_federation(folder: Path, films_per_hospital: int, seed: int, options: TrainingOptions) -> Federation:
    def reference_set(input: Input) -> LabelledSplit:
        return LabelledSplit(*_split(draw_films(AGGREGATOR, AGGREGATOR_FILMS, input.size, seed), training_percent=80))

    base = base_model_from_pixels(folder, multilabel_classes(FINDINGS), reference_set, seed, options)
    settings = options.agent_settings(seed)
    hospitals = {}
    for name, labelled in LABELLED_FINDINGS.items():
        train, val = _split(draw_films(name, films_per_hospital, base.input.size, seed, labelled), training_percent=85)
        hospitals[name] = Hospital.from_images(train, val, base, settings)
    test = draw_films(TEST, TEST_FILMS_PER_TRAINING_FILM * films_per_hospital, base.input.size, seed)
    return create_federation(folder, base, hospitals, test, settings)


def _split(films: DecodedImages, training_percent: int) -> tuple[DecodedImages, DecodedImages]:
    def select(part: slice) -> DecodedImages:
        return replace(films, images=films.images[part], labels=films.labels[part], records=films.records[part])

    training_films = len(films) * training_percent // 100
    return select(slice(training_films)), select(slice(training_films, None))


def print_aurocs(federation: Federation) -> None:
    labels = federation.evaluator.test.labels.numpy()
    labelled_by_model = {alone_name(name): labelled for name, labelled in LABELLED_FINDINGS.items()}
    rows = {}
    for path in sorted((federation.folder / "logits").glob("*.npy")):
        logits = np.load(path)
        log_odds = logits[:, 1::2] - logits[:, 0::2]
        areas = [auroc(log_odds[:, index], labels[:, index] == 1)[0] for index in range(len(FINDINGS))]
        labelled = labelled_by_model.get(path.stem, FINDINGS)
        rows[path.stem] = [
            f"{area:.3f}" if finding in labelled else f"({area:.3f})"
            for finding, area in zip(FINDINGS, areas, strict=True)
        ]
        rows[path.stem].append(f"{np.mean(areas):.3f}")
    print_table(f"Seed {federation.folder.name}: AUROC", (*FINDINGS, "mean"), rows)


def main() -> None:
    parser = create_training_parser(__doc__)
    parser.add_argument("--films", type=int, default=150, help="of each hospital")
    parser.add_argument("--seeds", type=int, default=1)
    arguments = parser.parse_args()
    options = TrainingOptions.from_arguments(arguments)
    for seed in range(arguments.seeds):
        federation = create_film_federation(arguments.output / str(seed), arguments.films, seed, options)
        experiment = Experiment(with_generations(federation, 1))
        experiment.run({RowKind.BASE, RowKind.ALONE, RowKind.MERGED, RowKind.POOLED})
        evaluate_provisional_head(experiment, 0)
        print_aurocs(federation)


if __name__ == "__main__":
    main()
