"""How often the 95% intervals of the AUROC within hospitals contain the true value.

    python -m bench.models.intervals DATA/skin-sites --recipe 126px-12-epochs

The recorded test probabilities of bench/results/ are the population, and test sets of the same size are drawn from it.
The recorded models take turns. A release's figure is computed from noisy histograms, as hospitals
upload them. Each truth is the population's exact value for the same classes, and for a release with the same weights.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.recorded import Recording
from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import AUROC_WITHIN, bootstrap, count_pairs
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, evaluate_logits, softmax
from datavector.evaluation.roc import stratified_auroc
from datavector.evaluation.samples import Samples
from datavector.evaluation.score_noise import ScoreNoise
from datavector.release.pooled_results import stratify_scores

Outcome = tuple[str, Sequence[float], float]  # a figure's name, its estimate, and the truth


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("--recipe", help="see bench.recorded")
    parser.add_argument("--draws", type=int, default=400)
    arguments = parser.parse_args()
    recording = Recording.load(arguments.data, arguments.recipe)
    population = recording.test
    models = [*recording.models.values()]
    size = len(population.labels)
    errors = defaultdict(list)
    for seed in range(arguments.draws):
        indices = np.random.default_rng(seed).integers(size, size=size).tolist()
        hospitals = [population.hospitals[index] for index in indices]
        test = Samples(population.classes, population.labels[indices], [*map(str, range(size))], hospitals)
        pair = [models[seed % len(models)].logits, models[(seed + 1) % len(models)].logits]
        outcomes = [*simulated(population, test, indices, pair), released(population, test, indices, pair[0], seed)]
        for name, estimate, truth in outcomes:
            errors[name].append(np.subtract(estimate, truth))
    rows = {}
    for name, draws in errors.items():
        values, lows, highs = np.transpose(draws)
        width = np.mean(highs - lows) / (3.92 * values.std())
        rows[name] = [f"{np.mean((lows <= 0) & (highs >= 0)):.1%}", f"{100 * values.mean():+.2f}", f"{width:.2f}"]
    print_table(f"{arguments.draws} test sets", ("Coverage", "Bias, points", "Width / required width"), rows)


def class_pairs(samples: Samples, logits: FloatArray, label: int) -> np.ndarray:
    """Count a class's correctly ranked pairs and all its pairs, shape (2, hospitals)."""
    weights = np.array([samples.is_at(name) for name in samples.hospital_names], dtype=np.float64)
    return np.array(count_pairs(softmax(logits, logits.shape[1])[:, label], samples.labels == label, weights))


def simulated(population: Samples, test: Samples, indices: list[int], pair: Sequence[FloatArray]) -> Iterator[Outcome]:
    first, second = (bootstrap(test, logits[indices], [AUROC_WITHIN]) for logits in pair)
    labels = [column for label, column, *_ in test.sides if first[AUROC_WITHIN, label].is_defined]
    first_truth, second_truth = (
        float(np.mean([np.divide(*class_pairs(population, logits, label).sum(axis=1)) for label in labels]))
        for logits in pair
    )
    yield "simulate, one model", first.estimate(AUROC_WITHIN), first_truth
    yield "simulate, paired difference", (first - second).estimate(AUROC_WITHIN), first_truth - second_truth


def released(population: Samples, test: Samples, indices: list[int], logits: FloatArray, seed: int) -> Outcome:
    uploads = [
        evaluate_logits(
            test.labels[mask], logits[indices][mask], min_patients=MIN_CLASS_PATIENTS, noise=ScoreNoise(seed)
        )
        for mask in map(test.is_at, population.hospital_names)
    ]
    classes = stratify_scores(uploads)
    is_reported = np.array([upload.scores for upload in uploads]).sum(axis=3).all(axis=2)  # by hospital and class
    truths = [
        scores.shares @ np.divide(*class_pairs(population, logits, label)[:, is_reported[:, label]])
        for label, scores in enumerate(classes)
        if scores.has_enough_patients
    ]
    return "release", stratified_auroc(*classes) or [np.nan] * 3, float(np.mean(truths))


if __name__ == "__main__":
    main()
