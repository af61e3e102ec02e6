"""What do noise on the scores, or wider bins, do for the privacy of evaluation results, and at what cost?

    python -m bench.privacy.histograms DATA/knee --recipe 70px-12-epochs

The attacker knows a patient's label and scores, and so the cells in which the hospital would count the patient. The
attack is the likelihood ratio of these cells' counts, with the histograms smoothed as suits the attacker best. A
hospital's test split is small, so each figure is a mean over many splits of that size, drawn from the test
patients of the final model that `bench.recorded` keeps.

The costs are those of a report on one such split from each hospital, against the truth on all these patients: the mean
error of the classes' AUROCs; how often the 95% intervals hold the truth, for the AUROC and for the specificity at the
threshold for 95% sensitivity; and the true sensitivity and specificity at that threshold.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.privacy.membership import Array, stratified_auroc
from bench.recorded import Recording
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
    at_threshold,
    auroc,
    operating_points,
    score_histograms,
)
from datavector.evaluation.score_noise import NOISE_SHARE, ScoreNoise
from datavector.labels import Labels
from datavector_trials.simulation.experiment import merged_name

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
        bin_width: this many adjacent bins are merged.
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


DISCLOSURES = {
    "Exact histograms": Disclosure(),
    **{f"Bins {width} times as wide": Disclosure(bin_width=width) for width in (4, 8)},
    **{f"Noise share {share}": Disclosure(noise=share) for share in (0.2, NOISE_SHARE, 0.6)},
}


def attack_results(pool: Patients, size: int, disclosure: Disclosure) -> float:
    """Return the mean AUROC of the attack on the evaluation results of `size` patients of the pool."""
    smoothings = ATTACK_SMOOTHING_BINS if disclosure.noise else ATTACK_SMOOTHING_BINS[:1]
    return max(_attack(pool, size, disclosure, smoothing) for smoothing in smoothings)


def _attack(pool: Patients, size: int, disclosure: Disclosure, smoothing: float) -> float:
    random = np.random.default_rng(0)
    areas = []
    for draw in range(DRAWS):
        members, others = np.split(random.permutation(len(pool.labels)), [size])
        non_members, known = np.array_split(others, 2)
        candidates = pool[np.concatenate([members, non_members])]
        results = disclosure.evaluate(pool[members], draw)
        scores = _log_likelihood_ratios(candidates, results, pool[known], disclosure, smoothing)
        is_member = np.arange(len(scores)) < size
        areas.append(stratified_auroc(scores, is_member, candidates.labels, np.ones((1, len(scores))))[0])
    return float(np.nanmean(areas))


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


def report_figures(pool: Patients, sizes: Sequence[int], disclosure: Disclosure) -> list[str]:
    """Format the COST_TITLES of reports from hospitals with `sizes` patients of the pool."""
    random = np.random.default_rng(0)
    truth = score_histograms(pool.labels, pool.probabilities, pool.probabilities.shape[1])
    figures = []
    for draw in range(5 * DRAWS):
        splits = [pool[random.choice(len(pool.labels), size)] for size in sizes]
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
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("--recipe", help="see bench.recorded")
    parser.add_argument("--patients", type=int, nargs="+", default=[20, 40, 120], help="of each hospital's test split")
    arguments = parser.parse_args()
    recording = Recording.load(arguments.data, arguments.recipe)
    index = PatientIndex.from_labels(recording.test.labels, recording.test.patients)
    pool = Patients(index.labels, index.mean(softmax(recording.shared[merged_name(1)], len(recording.classes))))
    rows = {}
    for title, disclosure in DISCLOSURES.items():
        attacks = [f"{attack_results(pool, size, disclosure):.2f}" for size in arguments.patients]
        rows[title] = [*attacks, *report_figures(pool, arguments.patients, disclosure)]
    print_table("The attack, by held-out patients, and the costs", [*map(str, arguments.patients), *COST_TITLES], rows)


if __name__ == "__main__":
    main()
