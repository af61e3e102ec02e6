"""What do noise on the scores, or wider bins, do for the privacy of evaluation results, and at what cost?

    python -m bench.privacy.histograms DATA --output RESULTS knee-sizes-0 skin-0

The attacker knows a patient's label and scores, and so the cells in which the hospital would count the patient. The
attack is the likelihood ratio of these cells' counts, with the histograms smoothed as suits the attacker best. A
hospital's test split is small, so each figure is a mean over many splits of that size, drawn from all patients of the
hospital's source who did not train.

The costs are those of a report on one such split from each hospital, against the truth on all these patients: the mean
error of the classes' AUROCs; how often the 95% intervals hold the truth, for the AUROC and for the specificity at the
threshold for 95% sensitivity; and the true sensitivity and specificity at that threshold.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from bench.common.runs import create_runs_parser, open_runs, with_generations
from bench.common.tables import print_table
from bench.privacy.membership import Array, Result, Target, stratified_auroc
from datavector.apps.simulation.experiment import Experiment
from datavector.evaluation.classification import CONFIDENCE_BINS
from datavector.evaluation.patient_counts import (
    MIN_CLASS_PATIENTS,
    EvaluationResults,
    PatientIndex,
    evaluate_logits,
    softmax,
    sum_results,
)
from datavector.evaluation.roc import (
    BIN_EDGES,
    SCORE_BINS,
    Estimate,
    at_threshold,
    auroc,
    operating_points,
    score_histograms,
)
from datavector.evaluation.score_noise import NOISE_SHARE, ScoreNoise
from datavector.labels import Labels, encode_labels

DRAWS = 100
COST_TITLES = ("AUROC error", "Its interval, %", "Specificity's, %", "Sensitivity, %", "Specificity, %")
PSEUDO_COUNT = 0.01  # added to each count before its logarithm; an empty cell nearly rules a patient out
SMOOTHING_BINS = 2.0  # standard deviation of the kernel that smooths the attacker's own histograms
ATTACK_SMOOTHING_BINS = (0.01, 1.0, 2.0, 4.0)  # the same for the hospital's, if they have noise; the best one counts


@dataclass(frozen=True)
class Patients:
    """Labels, shape (patients,), and probabilities, shape (patients, classes)."""

    labels: Labels
    probabilities: Array

    def __getitem__(self, indices: NDArray[np.int64]) -> Patients:
        return Patients(self.labels[indices], self.probabilities[indices])


@dataclass(frozen=True)
class Disclosure:
    """How a hospital reports its evaluation results.

    Attributes:
        bin_width: this many adjacent bins are merged. With SCORE_BINS, the histograms tell nothing.
        noise: the `share` of `ScoreNoise`.
    """

    bin_width: int = 1
    noise: float = 0.0

    def evaluate(self, patients: Patients, seed: int) -> EvaluationResults:
        noise = ScoreNoise(seed, self.noise) if self.noise else None
        logits = np.log(patients.probabilities)
        return evaluate_logits(patients.labels, logits, min_patients=MIN_CLASS_PATIENTS, noise=noise)

    def merge_bins(self, histograms: NDArray[np.number]) -> Array:
        return np.add.reduceat(histograms.astype(np.float64), np.arange(0, SCORE_BINS, self.bin_width), axis=-1)


AS_UPLOADED = Disclosure(noise=NOISE_SHARE)
CONFUSION_ONLY = Disclosure(bin_width=SCORE_BINS, noise=1.0)
DISCLOSURES = {
    "Exact histograms": Disclosure(),
    **{f"Bins {width} times as wide": Disclosure(bin_width=width) for width in (4, 8)},
    **{f"Noise share {share}": Disclosure(noise=share) for share in (0.2, NOISE_SHARE, 0.6)},
}


def untrained_patients(target: Target) -> Patients:
    """Run the release on the patients of the hospital's source who did not train."""
    weights = target.experiment.generation(0).weights
    parts = [part for part in (*target.non_members, *target.outsiders) if len(part)]
    sample = target.embed(weights, parts)
    logits = np.concatenate([target.federation.evaluator.outputs(weights, part).logits.numpy() for part in parts])
    is_used = np.isin(sample.patients, [*target.source_patients])
    is_used[: sum(map(len, target.non_members))] = True
    index = PatientIndex.from_labels(sample.labels[is_used], sample.patients[is_used].tolist())
    return Patients(index.labels, index.mean(softmax(logits[is_used], logits.shape[1])))


def count_held_out(target: Target) -> int:
    """Count the hospital's held-out patients, each once per label, as its evaluation results do."""
    labels = encode_labels([record.labels for record in target.held_out], target.federation.base.classes)
    return len(PatientIndex.from_labels(labels, [record.group for record in target.held_out]).labels)


def attack_results(pool: Patients, size: int, disclosure: Disclosure, *, control: bool = False) -> Result:
    """Attack the evaluation results of `size` patients of the pool. The interval is that of the mean over the draws.

    Args:
        control: attack the results of other patients, who are no candidates.
    """
    smoothings = ATTACK_SMOOTHING_BINS if disclosure.noise else ATTACK_SMOOTHING_BINS[:1]
    results = [_attack(pool, size, disclosure, smoothing, control=control) for smoothing in smoothings]
    return max(results, key=lambda result: result.overall.value)


def _attack(pool: Patients, size: int, disclosure: Disclosure, smoothing: float, *, control: bool) -> Result:
    random = np.random.default_rng(0)
    overall = []
    by_class = defaultdict(list)
    for draw in range(DRAWS):
        members, others = np.split(random.permutation(len(pool.labels)), [size])
        non_members, known = np.array_split(others, 2)
        candidates = pool[np.concatenate([members, non_members])]
        results = disclosure.evaluate(pool[known[:size] if control else members], draw)
        scores = _log_likelihood_ratios(candidates, results, pool[known], disclosure, smoothing)
        is_member = np.arange(len(scores)) < size
        areas, class_areas = stratified_auroc(scores, is_member, candidates.labels, np.ones((1, len(scores))))
        overall.append(areas[0])
        for label, area in class_areas.items():
            by_class[label].append(area)
    mean = float(np.nanmean(overall))
    margin = 1.96 * float(np.nanstd(overall)) / np.sqrt(DRAWS)
    class_means = {label: float(np.mean(areas)) for label, areas in by_class.items() if len(areas) >= DRAWS / 4}
    return Result(Estimate(mean, mean - margin, mean + margin), class_means)


def _log_likelihood_ratios(
    candidates: Patients, results: EvaluationResults, known: Patients, disclosure: Disclosure, smoothing: float
) -> Array:
    """Sum, over a candidate's cells, the logarithm of the reported count over the count that the attacker expects."""
    assert results.scores is not None
    classes = np.arange(len(results.confusion))
    expected = evaluate_logits(known.labels, np.log(known.probabilities))
    assert expected.scores is not None

    reported_histograms = disclosure.merge_bins(_smooth(results.scores, smoothing))
    expected_histograms = disclosure.merge_bins(_smooth(expected.scores, max(smoothing, SMOOTHING_BINS)))
    bins = np.searchsorted(BIN_EDGES, candidates.probabilities, "right") // disclosure.bin_width
    is_positive = (candidates.labels[:, None] == classes).astype(np.int64)
    ratios = _log_ratios(reported_histograms, expected_histograms)[classes, is_positive, bins]
    scores = ratios @ results.confusion.any(axis=1)

    predictions = candidates.probabilities.argmax(axis=1)
    scores += _log_ratios(results.confusion, expected.confusion + np.float64(0.5))[candidates.labels, predictions]

    if disclosure.noise:  # the reliability diagram then has groups, which its bins do not delimit
        return np.asarray(scores)

    def wrong_and_correct(reliability: Array) -> Array:
        return np.stack([reliability[:, 0] - reliability[:, 1], reliability[:, 1]])

    deciles = np.minimum(candidates.probabilities.max(axis=1) * CONFIDENCE_BINS, CONFIDENCE_BINS - 1).astype(np.int64)
    ratios = _log_ratios(wrong_and_correct(results.bins), wrong_and_correct(expected.bins) + 0.5)
    return np.asarray(scores + ratios[(predictions == candidates.labels).astype(np.int64), deciles])


def _log_ratios(reported: NDArray[np.number], expected: Array) -> Array:
    """Compare distributions along the last axis, after scaling the expected ones to the reported totals."""
    scaled = expected * reported.sum(axis=-1, keepdims=True) / expected.sum(axis=-1, keepdims=True)
    return np.asarray(np.log((reported + PSEUDO_COUNT) / (scaled + PSEUDO_COUNT)))


def _smooth(histograms: NDArray[np.number], bins: float) -> Array:
    distances = np.subtract.outer(np.arange(SCORE_BINS), np.arange(SCORE_BINS))
    kernel = np.exp(-((distances / bins) ** 2) / 2) + 1e-6
    return np.asarray((histograms + 1e-9) @ (kernel / kernel.sum(axis=1, keepdims=True)))


def report_figures(pools: Sequence[Patients], sizes: Sequence[int], disclosure: Disclosure) -> list[str]:
    """Format the COST_TITLES of reports on `sizes` patients from each pool."""
    random = np.random.default_rng(0)
    num_classes = pools[0].probabilities.shape[1]
    truth = np.sum(
        [
            score_histograms(pool.labels, pool.probabilities, num_classes) * size / len(pool.labels)
            for pool, size in zip(pools, sizes, strict=True)
        ],
        axis=0,
    )
    figures = []
    for draw in range(5 * DRAWS):
        splits = [pool[random.choice(len(pool.labels), size)] for pool, size in zip(pools, sizes, strict=True)]
        results = [disclosure.evaluate(split, draw * len(splits) + number) for number, split in enumerate(splits)]
        reported = np.zeros(truth.shape)
        reported[..., :: disclosure.bin_width] = disclosure.merge_bins(np.asarray(sum_results(results).scores))
        for histograms, true_histograms in zip(reported, truth, strict=True):
            area = auroc(*histograms)
            true_area = auroc(*true_histograms)
            point = operating_points(*histograms).get("sensitivity95")
            if area and true_area and point:
                true_point = at_threshold(true_histograms[0], true_histograms[1], point.threshold)
                figures.append(
                    [
                        area.value - true_area.value,
                        area.low <= true_area.value <= area.high,
                        point.specificity.low <= true_point.specificity.value <= point.specificity.high,
                        true_point.sensitivity.value,
                        true_point.specificity.value,
                    ]
                )
    return [f"{100 * mean:.1f}" for mean in np.mean(figures, axis=0)]


def main() -> None:
    for run in open_runs(create_runs_parser(__doc__).parse_args()):
        experiment = Experiment(with_generations(run.federation, 0))
        targets = [Target(run, experiment, name) for name in run.federation.hospitals]
        pools = [untrained_patients(target) for target in targets]
        sizes = [count_held_out(target) for target in targets]
        rows = {}
        for title, disclosure in DISCLOSURES.items():
            results = [attack_results(pool, size, disclosure) for pool, size in zip(pools, sizes, strict=True)]
            rows[title] = [
                *(f"{result.overall.value:.2f}" for result in results),
                *report_figures(pools, sizes, disclosure),
            ]
        titles = [f"{target.name} ({size})" for target, size in zip(targets, sizes, strict=True)]
        print_table(f"{run.name}: attack by hospital (held-out patients)", [*titles, *COST_TITLES], rows)


if __name__ == "__main__":
    main()
