"""How models do on each hospital's own patients, with and without adjustment to that hospital's prevalences.

    python -m bench.prevalence DATA --output RESULTS small-brain-0 small-skin-0 --blocks 2

Test images belong to the clinic that took them. If the data set does not say, every image counts at each hospital, in
proportion to its class's prevalence there. Differences are to the hospitals' local models, prevalence-adjusted.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from bench.runs import Run, create_runs_parser, open_runs
from bench.tables import load_logits, print_table
from datavector.evaluation.patient_counts import softmax
from datavector.evaluation.roc import operating_points, score_histograms
from datavector.release.prevalence import Prevalence
from datavector.simulation.experiment import RANDOM_VECTORS, ZERO_VECTORS, Experiment, alone_name, merged_name
from datavector.simulation.metrics import Array, resample_patients
from datavector.simulation.options import RowKind

LOCAL = "Local model"
ADJUSTED = ", adjusted"
OPERATING_POINTS = ("sensitivity95", "specificity90")
FIGURES = ("Accuracy", "Log loss", "Rarest class: sensitivity", "False positive rate")
FOLDS = 5


class Population(NamedTuple):
    """A hospital's patients among the test images.

    Attributes:
        weights: how much each test image counts at the hospital.
        rarest_class: the class with the fewest patients, of those that have any.
    """

    hospital: str
    weights: Array
    prevalence: Prevalence
    rarest_class: int


def main() -> None:
    for run in open_runs(create_runs_parser(__doc__).parse_args()):
        kinds = {RowKind.ALONE, RowKind.MERGED, RowKind.ZERO, RowKind.RANDOM}
        Experiment(run.federation).run(kinds)
        figures = compute_figures(run)
        rows = {}
        for model, samples in figures.items():
            differences = samples - figures[LOCAL + ADJUSTED]
            low, high = np.percentile(differences[1:], (2.5, 97.5), axis=0)
            rows[model] = [f"{value:.3f}" for value in samples[0]]
            rows[model] += [f"{differences[0, i]:+.3f} ({low[i]:+.3f} to {high[i]:+.3f})" for i in (0, 1)]
        print_table(run.name, (*FIGURES, "Difference in accuracy", "Difference in log loss"), rows)


def populations(run: Run) -> Iterator[Population]:
    classes = run.federation.base.classes
    test = run.federation.evaluator.test
    labels = test.labels.numpy()
    clinics = np.array(run.consortium.clinics(run.data, test.records))
    test_counts = np.maximum(np.bincount(labels, minlength=len(classes)), 1)
    for hospital, records in run.partition.hospitals.items():
        prevalence = Prevalence.count(records, classes, hospital)
        patients = np.array([prevalence.patients[label] for label in classes])
        if hospital in clinics:
            weights = (clinics == hospital).astype(float)
        else:
            weights = (patients / patients.sum() / test_counts)[labels]
        occurs = (np.bincount(labels, weights, minlength=len(classes)) > 0) & (patients > 0)
        yield Population(hospital, weights, prevalence, int(np.where(occurs, patients, np.inf).argmin()))


def predictions(run: Run, population: Population) -> Iterator[tuple[str, Array, NDArray[np.bool_]]]:
    """Yield each model's name, its probabilities, and the images for which it reports the rarest class."""
    federation = run.federation
    classes = federation.base.classes
    labels = federation.evaluator.test.labels.numpy()
    adjustment = np.log(population.prevalence.weights(classes))
    releases = [merged_name(number) for number in range(federation.last_generation + 1)]
    for model in (LOCAL, *releases, RANDOM_VECTORS, ZERO_VECTORS):
        logits = load_logits(federation, alone_name(population.hospital) if model == LOCAL else model).astype(float)
        plain = softmax(logits, len(classes))
        adjusted = softmax(logits + adjustment, len(classes))
        yield model, plain, plain.argmax(axis=1) == population.rarest_class
        yield model + ADJUSTED, adjusted, adjusted.argmax(axis=1) == population.rarest_class
        for point in OPERATING_POINTS if model == releases[-1] else ():
            yield f"{model}, threshold {point}", plain, exceeds_threshold(labels, plain, population.rarest_class, point)


def compute_figures(run: Run) -> dict[str, Array]:
    """Compute FIGURES by model, pooled over hospitals: one row for the test set, and one for each resample."""
    evaluator = run.federation.evaluator
    labels = evaluator.test.labels.numpy()
    resamples = np.concatenate([*resample_patients(evaluator.samples.patients)])
    every_image = np.ones(len(labels))
    numerators: dict[str, Array] = {}
    denominators = np.zeros((len(resamples), len(FIGURES)))
    for population in populations(run):
        weights = resamples * population.weights
        is_rare = labels == population.rarest_class
        denominators += weights @ np.column_stack([every_image, every_image, is_rare, ~is_rare])
        for model, probabilities, is_reported in predictions(run, population):
            is_correct = probabilities.argmax(axis=1) == labels
            losses = -np.log(np.maximum(probabilities[np.arange(len(labels)), labels], 1e-9))
            sums = weights @ np.column_stack([is_correct, losses, is_reported & is_rare, is_reported & ~is_rare])
            numerators[model] = numerators.get(model, 0) + sums
    return {model: sums / np.maximum(denominators, 1e-9) for model, sums in numerators.items()}


def exceeds_threshold(labels: NDArray[np.int64], probabilities: Array, label: int, point: str) -> NDArray[np.bool_]:
    """Mark the images that reach an operating point's threshold for a class. The threshold is cross-validated."""
    exceeds = np.zeros(len(labels), dtype=np.bool_)
    for fold in range(FOLDS):
        is_held_out = np.arange(len(labels)) % FOLDS == fold
        histograms = score_histograms(labels[~is_held_out], probabilities[~is_held_out], probabilities.shape[1])
        points = operating_points(*histograms[label])
        if point in points:
            exceeds |= is_held_out & (probabilities[:, label] >= points[point].threshold)
    return exceeds


if __name__ == "__main__":
    main()
