"""How often the 95% intervals of the AUROC within hospitals, and of a baseline, contain the true value.

    python -m bench.models.intervals DATA/skin-sites --recipe 126px-12-epochs

The recorded test probabilities of bench/results/ are the population, and test sets of the same size are drawn from it.
The recorded models take turns. A release's figure is computed from noisy histograms, as hospitals
upload them. Each truth is the population's exact value for the same classes, and for a release with the same weights.
For a baseline, the hospitals take turns too: the fewest patients that allow one are drawn from a hospital's own.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from agent.evaluation.own_baseline import ReportedSamples, compare_with_own_model
from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.recorded import Recording
from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import AUROC_WITHIN, bootstrap, count_pairs
from datavector.evaluation.patient_counts import (
    MIN_BASELINE_PATIENTS,
    MIN_CLASS_PATIENTS,
    PatientEvaluation,
    evaluate_logits,
    softmax,
)
from datavector.evaluation.roc import MIN_AUROC_PATIENTS, stratified_auroc
from datavector.evaluation.samples import Samples
from datavector.evaluation.score_noise import ScoreNoise
from datavector.labels import keep_classes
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
        for name, estimate, truth in (*outcomes, *baseline(recording, seed)):
            errors[name].append(np.subtract(estimate, truth))
    rows = {}
    for name, draws in errors.items():
        values, lows, highs = np.transpose(draws)
        width = np.mean(highs - lows) / (3.92 * values.std())
        rows[name] = [
            str(len(draws)),
            f"{np.mean((lows <= 0) & (highs >= 0)):.1%}",
            f"{100 * values.mean():+.2f}",
            f"{width:.2f}",
        ]
    print_table("95% intervals", ("Test sets", "Coverage", "Bias, points", "Width / required width"), rows)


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


def baseline(recording: Recording, seed: int) -> Iterator[Outcome]:
    """Compare a shared model with a hospital's own, as its agent does. A draw with a single class gives nothing."""
    population = recording.test
    turn, position = divmod(seed, len(population.hospital_names))
    hospital = population.hospital_names[position]
    if hospital not in recording.alone or not recording.shared:  # a recording may lack rows
        return
    pair = [[*recording.shared.values()][turn % len(recording.shared)], recording.alone[hospital]]
    indices = np.random.default_rng(seed).choice(np.flatnonzero(population.is_at(hospital)), MIN_BASELINE_PATIENTS)
    labels, noise = population.labels[indices], ScoreNoise(seed)
    release, own_logits = (logits[indices] for logits in pair)
    counts = evaluate_logits(labels, release, min_patients=MIN_CLASS_PATIENTS, noise=noise)
    is_reported = counts.confusion.any(axis=1)
    is_counted = is_reported | (counts.rare_classes is not None)
    samples = ReportedSamples(
        population.classes, keep_classes(labels, is_counted), [""] * len(labels), shared=is_reported, noise=noise
    )
    result = compare_with_own_model(PatientEvaluation(counts, people=len(labels)), samples, release, own_logits)
    if result is None or counts.scores is None:
        return
    ranked = np.flatnonzero(counts.scores.sum(axis=2).min(axis=1) >= MIN_AUROC_PATIENTS).tolist()
    truths = [
        np.mean([np.divide(*class_pairs(population, logits, label)[:, position]) for label in ranked])
        for logits in pair
    ]
    yield "baseline, paired difference", np.divide(result[1:], 100).tolist(), float(truths[0] - truths[1])


if __name__ == "__main__":
    main()
