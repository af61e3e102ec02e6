"""What fewer dimensions of the feature statistics cost in accuracy, and how much less they reveal.

    datavector simulate DATA/knee/manifest.csv --flip horizontal --size 70 --rows merged --generations 0 --output out
    python -m bench.privacy.dimensions DATA/knee out

The simulation must be single-label, with a reference set and the default settings. All rows share its backbone. For
each limit, the agent's code computes the statistics, and the aggregator's screens them and fits the head.

The attack is `match_statistics`. Its pool has a hospital's training patients and test patients. Its figures are AUROCs
within classes. The class counts alone reveal something, because the pool links a patient's labels. The calibrated
attack removes that: it compares each patient's score with the scores under shadow statistics, of other patients of the
pool. The control attacks statistics with the same counts and dimensions, but of the other hospitals' training images.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, reduce
from operator import add
from pathlib import Path
from typing import NamedTuple

import numpy as np

from agent.evaluation.evaluator import statistics_to_upload
from aggregator.pipeline.head_refit import HeadRefit, fit_head
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.privacy.membership import RESAMPLES, Array, Sample, estimate, stratified_auroc
from bench.privacy.pool_attack import match_statistics
from bench.recorded import open_federation
from datavector.apps.simulation.federation import Federation
from datavector.apps.simulation.inputs.deal import patient_id
from datavector.apps.simulation.report.results import format_difference, format_estimate
from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import AUROC_WITHIN, Bootstrap
from datavector.head.linear import LinearHead
from datavector.head.nested_statistics import MIN_IMAGES_PER_DIMENSION, leading_dimensions, without_padding
from datavector.head.ridge import FeatureStatistics, compute_feature_statistics
from datavector.release.lineage import read_description
from datavector.utils.console import progress

SHADOWS = 32
BY_IMAGES = "By images"
ATTACKS = ("Attack", "Its control", "Calibrated attack", "Its control, calibrated")

Uploads = Mapping[str, FeatureStatistics]
"""By hospital, without padding. Of one that sends none, they have only the class counts that it has announced."""


class Areas(NamedTuple):
    """An attack's AUROC on a hospital: in all classes, followed by its resamples, and in the smallest class."""

    resampled: Array
    smallest_class: float


@dataclass(frozen=True, eq=False)
class Backbone:
    """The backbone that a simulation has released, and the projection in which hospitals are asked for statistics."""

    federation: Federation
    weights: Path
    projection: FloatArray

    @classmethod
    def open(cls, simulation: Path, data: Path) -> Backbone:
        federation = open_federation(simulation, data)
        store = Store(federation.folder / "stores/default")
        version = ModelVersion.parse(store.read_version(read_description(simulation / "release")["version"]))
        projection = store.load_projection(version.spec.backbone_id)
        classes = federation.base.classes
        if projection is None or not federation.base.has_local_layers or classes.is_multilabel or classes.is_case_level:
            raise SystemExit(f"{simulation} must be a fully fine-tuned, single-label model with a reference set")
        return cls(federation, store.weights(version.name), projection)

    def uploads(
        self, images_per_dimension: int = MIN_IMAGES_PER_DIMENSION, *, counts_images: bool = False
    ) -> dict[str, FeatureStatistics]:
        """Compute what the agents send. They count images if they take the base model to have no reference set."""
        federation = self.federation
        base = replace(federation.base, reference_summary={}) if counts_images else federation.base
        limits = federation.settings.privacy.model_copy(update={"min_images_per_dimension": images_per_dimension})
        uploads = {}
        for name, hospital in federation.hospitals.items():
            outputs = federation.evaluator.outputs(self.weights, hospital.train)
            sent = statistics_to_upload(
                outputs, hospital.train, self.projection, base, hospital.disclosed_classes, limits
            )
            counts = np.array(hospital.class_counts, dtype=np.float64)
            announced = FeatureStatistics(counts, np.zeros((len(counts), 0)), np.zeros((0, 0)))
            uploads[name] = announced if sent is None else without_padding(sent)
        return uploads

    def refit(self, uploads: Uploads) -> HeadRefit:
        sizes = [sum(hospital.class_counts) for hospital in self.federation.hospitals.values()]
        sent = {name: upload for name, upload in uploads.items() if upload.dimensions}
        return fit_head(self.federation.base, self.weights, [], sizes, sent, self.projection)

    def auroc(self, refit: HeadRefit) -> Bootstrap:
        """Score a head within hospitals. Test images that name none count as one hospital's."""
        base = self.federation.base
        evaluator = self.federation.evaluator
        test = evaluator.samples
        if not test.hospital_names:
            test = replace(test, hospitals=["all"] * len(test.labels))
        weight, bias = (refit.head[name] for name in base.head_tensors)
        head = LinearHead.from_network(weight, bias, base.classes)
        return test.bootstrap(head.logits(evaluator.outputs(self.weights, evaluator.test).features.numpy()))

    @cached_property
    def training(self) -> dict[str, Sample]:
        """Each hospital's training images, projected."""
        evaluator = self.federation.evaluator
        return {
            name: Sample.embed(evaluator, self.weights, [hospital.train]).project(self.projection)
            for name, hospital in self.federation.hospitals.items()
        }

    def pool(self, name: str) -> Sample:
        """A hospital's training images, followed by its test images, or by all if none names it."""
        evaluator = self.federation.evaluator
        test = Sample.embed(evaluator, self.weights, [evaluator.test]).project(self.projection)
        return self.training[name] + test.subset(evaluator.test_indices(name) or np.arange(len(test.labels)))

    def control(self, name: str, counts: Array) -> FeatureStatistics:
        """Compute statistics with these class counts from the other hospitals' training images."""
        others = reduce(add, (sample for other, sample in self.training.items() if other != name))
        random = np.random.default_rng(0)
        drawn = [
            np.resize(random.permutation(np.flatnonzero(others.labels == label)), int(count))
            for label, count in enumerate(counts)
        ]
        sample = others.subset(np.concatenate(drawn))
        return compute_feature_statistics(sample.features, sample.labels, len(counts))

    def attack(self, name: str, statistics: FeatureStatistics) -> list[Areas]:
        """Run the `ATTACKS` on one hospital."""
        pool = self.pool(name)
        pool = replace(pool, features=pool.features[:, : statistics.dimensions])
        control = leading_dimensions(self.control(name, statistics.counts), statistics.dimensions)
        scores = [match_statistics(pool, upload, np.zeros(len(pool.labels))) for upload in (statistics, control)]
        mean, deviation = shadow_scores(pool, statistics)
        scores += [(score - mean) / deviation for score in scores]
        is_member = np.isin(pool.patients, self.training[name].patients)
        patients, counts = self._resamples
        weights = counts[:, np.searchsorted(patients, pool.patients)]
        smallest = int(np.where(statistics.counts > 0, statistics.counts, np.inf).argmin())
        judged = (stratified_auroc(score, is_member, pool.labels, weights) for score in scores)
        return [Areas(resampled, by_class.get(smallest, np.nan)) for resampled, by_class in judged]

    @cached_property
    def _resamples(self) -> tuple[Sequence[str], Array]:
        """All patients, sorted, and how often each counts: once, and then in resamples that all attacks share."""
        parts = [self.federation.evaluator.test, *(hospital.train for hospital in self.federation.hospitals.values())]
        patients = sorted({patient_id(record) for part in parts for record in part.records})
        draws = np.random.default_rng(0).poisson(size=(RESAMPLES, len(patients)))
        return patients, np.vstack([np.ones(len(patients)), draws])


def shadow_scores(pool: Sample, statistics: FeatureStatistics) -> tuple[Array, Array]:
    """Return the mean and standard deviation of each candidate's score under statistics that lack its patient.

    These are the statistics of random patients of the pool, with about the class counts of `statistics`. This is the
    offline calibration of arXiv 2112.03570.
    """
    uniform = np.zeros(len(pool.labels))
    without_features = replace(pool, features=pool.features[:, :0])
    log_odds = match_statistics(without_features, leading_dimensions(statistics, 0), uniform)
    patients = np.unique(pool.patients, return_inverse=True)[1]
    is_drawn = np.random.default_rng(0).logistic(size=(SHADOWS, patients.max() + 1))[:, patients] < log_odds
    scores = []
    for mask in is_drawn:
        shadow = pool.subset(np.flatnonzero(mask & (statistics.counts[pool.labels] > 0)))
        upload = compute_feature_statistics(shadow.features, shadow.labels, len(statistics.counts))
        scores.append(match_statistics(pool, upload, uniform))
    counts = ~is_drawn | ((~is_drawn).sum(axis=0) < 2)  # of a patient who is nearly always drawn, all scores count
    return np.mean(scores, axis=0, where=counts), np.std(scores, axis=0, where=counts).clip(1e-3)


def print_accuracy(backbone: Backbone, rows: Mapping[str, Uploads]) -> None:
    refits = {row: backbone.refit(uploads) for row, uploads in rows.items()}
    scores = {row: backbone.auroc(refit) for row, refit in refits.items()}
    cells = {
        row: [
            ", ".join(str(upload.dimensions) for upload in rows[row].values()),
            format_estimate(score.estimate(AUROC_WITHIN)),
            "" if row == BY_IMAGES else format_difference((score - scores[BY_IMAGES]).estimate(AUROC_WITHIN)),
            ", ".join(refits[row].excluded) or "none",
        ]
        for row, score in scores.items()
    }
    titles = ("Dimensions", "AUROC", f"Minus {BY_IMAGES!r}", "Excluded")
    print_table(f"The model, in %. Hospitals: {', '.join(backbone.federation.hospitals)}", titles, cells)


def print_attacks(backbone: Backbone, rows: Mapping[str, Uploads]) -> None:
    areas = {}
    with progress("attacking") as on_progress:
        for row, uploads in rows.items():
            areas[row] = [backbone.attack(name, upload) for name, upload in uploads.items()]
            on_progress(len(areas), len(rows))
    for index, attack in enumerate(ATTACKS):
        results = {row: [attacks[index] for attacks in by_hospital] for row, by_hospital in areas.items()}
        means = {row: np.mean([result.resampled for result in results[row]], axis=0) for row in rows}
        cells = {
            row: [
                ", ".join(f"{result.resampled[0]:.2f}" for result in results[row]),
                ", ".join(f"{result.smallest_class:.2f}" for result in results[row]),
                "{:.2f} ({:.2f} to {:.2f})".format(*estimate(mean)),
                "" if row == BY_IMAGES else "{:+.2f} ({:+.2f} to {:+.2f})".format(*estimate(mean - means[BY_IMAGES])),
            ]
            for row, mean in means.items()
        }
        print_table(attack, ("By hospital", "In its smallest class", "Mean", f"Minus {BY_IMAGES!r}"), cells)


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("simulation", type=Path, help="the output folder of its simulation")
    parser.add_argument("--images-per-dimension", type=int, nargs="+", default=[100, 200], help="the setting's values")
    arguments = parser.parse_args()
    backbone = Backbone.open(arguments.simulation, arguments.data)
    default = backbone.uploads()
    fewest = len(backbone.federation.base.classes) - 1
    rows = {
        BY_IMAGES: backbone.uploads(counts_images=True),
        "By patients": default,
        "Classes minus one": {name: leading_dimensions(upload, fewest) for name, upload in default.items()},
        **{f"{images} images per dimension": backbone.uploads(images) for images in arguments.images_per_dimension},
        "No statistics": {name: leading_dimensions(upload, 0) for name, upload in default.items()},
    }
    print_accuracy(backbone, rows)
    print_attacks(backbone, rows)


if __name__ == "__main__":
    main()
