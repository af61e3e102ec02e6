"""How often the screening of feature statistics excludes an honest hospital, and how often it catches a harmful swap.

    python -m bench.safeguards.screening DATA/skin-sites-224
    python -m bench.safeguards.screening DATA/knee --simulation out/knee

Each draw takes a reference set from all hospitals' training patients, or from one's, and a consortium of two or more
hospitals. These send statistics of their other patients, as agents do. Then each hospital in turn swaps each pair of
its classes. A swap is harmful if, unscreened, it costs the final head over 2 points of AUROC within hospitals on the
test images. The features are those of the untuned network, or with --simulation those of a merged model.
With --count-images, the same draws have the dimensions that agents up to version 0.21 send.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from aggregator.pipeline.head_refit import MergedModel
from aggregator.pipeline.reference_set import ReferenceSet, ReferenceSplit
from aggregator.pipeline.screening import StatisticsRule
from bench.common.cli import create_parser
from bench.common.tables import print_table
from datavector.apps.simulation.report.within_hospitals import StratifiedSamples
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.training_recipe import full_fine_tuning_recipe
from datavector.backbones.factory import build_model
from datavector.base_creation.create_base import create_base
from datavector.base_creation.warm_start import HELD_OUT_FRACTION
from datavector.data import ImageDataset, ManifestOptions
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS
from datavector.head.linear import LinearHead
from datavector.head.nested_statistics import allowed_dimensions
from datavector.head.ridge import FeatureStatistics, compute_feature_statistics
from datavector.labels import Classes, encode_labels, mask_rare_classes
from datavector.release import MODEL_FILE
from datavector.release.graph.onnx_graph import read_release_features
from datavector.training.inference import run_inference
from datavector.utils.console import progress

REFERENCE_IMAGES = 100
HARMFUL_LOSS = 0.02
SOURCES = ("all hospitals", "one hospital")

Statistics = Mapping[str, FeatureStatistics]


@dataclass(frozen=True)
class Features:
    """A data set, with one entry per image in each array. Only training images have a hospital here."""

    classes: Classes
    values: FloatArray
    labels: NDArray[np.int64]
    patients: NDArray[np.str_]
    hospitals: NDArray[np.str_]
    test_values: FloatArray
    test: StratifiedSamples
    counts_images: bool = False

    @classmethod
    def load(cls, data: Path, size: int, simulation: Path | None) -> Features:
        images = ImageDataset.read(data, ManifestOptions(subgroup_columns=["hospital"]))
        classes = images.observed_classes
        cache = simulation / "work/screening.npy" if simulation else data / f"features-{size}px.npy"
        if not cache.is_file():
            np.save(cache, compute_features(replace(images, classes=classes), size, simulation))
        values = np.load(cache)
        labels = encode_labels([record.labels for record in images], classes)
        rows = [(image.group or str(image.path), image.subgroups.get("hospital", ""), image.split) for image in images]
        patients, hospitals, splits = np.array(rows).T
        is_test = splits == "test"
        strata = [name or "unknown" for name in hospitals[is_test].tolist()]  # or they would not be ranked
        test = StratifiedSamples(labels[is_test], patients[is_test].tolist(), strata)
        return cls(classes, values, labels, patients, np.where(splits == "train", hospitals, ""), values[is_test], test)


def compute_features(images: ImageDataset, size: int, simulation: Path | None) -> FloatArray:
    if simulation:
        base = BaseModelFolder.load(simulation / "work/base")
        pixels = images.decode(base.input, max_corrupt=0).images
        return read_release_features(simulation / "release" / MODEL_FILE, base, pixels.numpy())
    with tempfile.TemporaryDirectory() as folder:
        base = create_base(Path(folder, "base"), classes=images.classes, architecture="dinov2_small", size=size)
        return run_inference(build_model(base), base, images.decode(base.input, max_corrupt=0).images).features.numpy()


class Draw:
    """A reference set, and the honest statistics of a consortium."""

    def __init__(self, data: Features, source: str, random: np.random.Generator) -> None:
        self.data = data
        names = sorted(set(data.hospitals.tolist()) - {""})
        large = [name for name in names if (data.hospitals == name).sum() >= 2 * REFERENCE_IMAGES]
        donors = names if source == SOURCES[0] else [random.choice(large)]
        chosen = random.permutation(np.flatnonzero(np.isin(data.hospitals, donors)))[:REFERENCE_IMAGES]
        full = ReferenceSplit(data.values[chosen], data.labels[chosen], np.zeros(0, dtype=np.int64), data.classes)
        is_held_out = np.arange(len(chosen)) < HELD_OUT_FRACTION * len(chosen)
        reference = ReferenceSet(full, full.subset(~is_held_out), full.subset(is_held_out))
        zeros = np.zeros((len(data.classes), data.values.shape[1]), dtype=np.float32)
        recipe = full_fine_tuning_recipe(any_orientation=False)
        self.model = MergedModel(LinearHead(zeros, zeros[:, 0], data.classes), reference, recipe)
        self.provisional, self.report = self.model.fit_provisional_head()

        members = sorted(random.permutation(names)[: random.integers(2, len(names) + 1)].tolist())
        is_free = ~np.isin(data.patients, data.patients[chosen])
        masks = {name: is_free & (data.hospitals == name) for name in members}
        self.projection = self.model.choose_projection(self.provisional, [], [mask.sum() for mask in masks.values()])
        self.statistics = {name: self._statistics(mask) for name, mask in masks.items()}

    def _statistics(self, mask: NDArray[np.bool_]) -> FeatureStatistics:
        classes = len(self.data.classes)
        labels = mask_rare_classes(self.data.labels[mask], classes, MIN_CLASS_PATIENTS)
        patients = self.data.patients[mask][labels >= 0]
        size = len(patients if self.data.counts_images else set(patients))
        projection = self.projection[: allowed_dimensions(len(patients), patients=size)]
        return compute_feature_statistics(self.data.values[mask] @ projection.T, labels, classes)

    def excluded(self, statistics: Statistics, rule: StatisticsRule) -> set[str]:
        return set(replace(self.model, rule=rule).screen(self.provisional, self.projection, statistics))

    def unscreened_auroc(self, statistics: Statistics) -> float:
        head = self.model.fit_final_head(self.provisional, self.report, self.projection, statistics).head
        return self.data.test.auroc(head.logits(self.data.test_values))

    def harmful_swaps(self) -> Iterator[tuple[str, Statistics]]:
        """Yield the hospital of each harmful swap, and all statistics with it."""
        honest_auroc = self.unscreened_auroc(self.statistics)
        for name, honest in self.statistics.items():
            for first, second in combinations(np.flatnonzero(honest.counts), 2):
                order = np.arange(len(honest.counts))
                order[[first, second]] = second, first
                swapped = {
                    **self.statistics,
                    name: replace(honest, counts=honest.counts[order], sums=honest.sums[order]),
                }
                if honest_auroc - self.unscreened_auroc(swapped) > HARMFUL_LOSS:
                    yield name, swapped


def measure(data: Features, source: str, draws: int, seed: int) -> dict[StatisticsRule, list[str]]:
    """Return, by rule, the rates of excluded hospitals: honest ones, those that swap, and the others beside these."""
    random = np.random.default_rng(seed)
    outcomes = {rule: (list[bool](), list[bool](), list[bool]()) for rule in StatisticsRule}
    with progress(f"reference sets from {source}") as on_progress:
        for number in range(draws):
            draw = Draw(data, source, random)
            swaps = [*draw.harmful_swaps()]
            for rule, (honest, caught, blamed) in outcomes.items():
                excluded = draw.excluded(draw.statistics, rule)
                honest.extend(name in excluded for name in draw.statistics)
                for culprit, statistics in swaps:
                    excluded = draw.excluded(statistics, rule)
                    caught.append(culprit in excluded)
                    blamed.extend(name in excluded for name in statistics if name != culprit)
            on_progress(number + 1, draws)
    return {rule: [*map(format_rate, columns)] for rule, columns in outcomes.items()}


def format_rate(outcomes: list[bool]) -> str:
    return f"{np.mean(outcomes):.1%} of {len(outcomes)}" if outcomes else "none"


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("--simulation", type=Path, help="the output of `simulate` on it")
    parser.add_argument("--size", type=int, default=70)
    parser.add_argument("--draws", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1, help="the rule was chosen with 0")
    parser.add_argument("--count-images", action="store_true", help="limit the dimensions by images, not by patients")
    arguments = parser.parse_args()
    data = Features.load(arguments.data, arguments.size, arguments.simulation)
    data = replace(data, counts_images=arguments.count_images)
    rows = {
        f"Reference from {source}, {rule.name.lower()}": cells
        for source in SOURCES
        for rule, cells in measure(data, source, arguments.draws, arguments.seed).items()
    }
    print_table(arguments.data.name, ["Honest excluded", "Harmful swaps caught", "Others excluded then"], rows)


if __name__ == "__main__":
    main()
