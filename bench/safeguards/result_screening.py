"""How often the screening of evaluation results leaves out an honest hospital, and how often it catches a swap.

    python -m bench.safeguards.result_screening DATA/skin-sites DATA/knee

It uses the recorded test probabilities of the final model. Each draw resamples each hospital's test patients, and adds
the agent's noise; if the test images name no hospital, they are dealt to four. Then each hospital in turn swaps each
pair of its classes. A swap's *shift* is the largest change that it causes in the sensitivity or specificity of any
threshold, on the true labels. It is harmful above 5 points.
"""

from collections.abc import Iterator, Sequence
from itertools import combinations
from pathlib import Path

import numpy as np

from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.recorded import Recording
from bench.safeguards.screening import format_rate
from datavector.evaluation.contradictions import find_contradicted_classes
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, EvaluationResults, evaluate_logits
from datavector.evaluation.roc import ScoreHistograms, count_at_or_above, operating_points
from datavector.evaluation.score_noise import ScoreNoise
from datavector.release.pooled_results import pool_scores
from datavector_trials.simulation.experiment import merged_name

HARMFUL_SHIFT = 0.05


def draw_results(recording: Recording, random: np.random.Generator) -> Iterator[list[EvaluationResults]]:
    """Yield for each hospital its honest results, followed by those of each swap."""
    test = recording.test
    logits = recording.shared[merged_name(1)]
    patients = np.unique(test.patients, return_inverse=True)[1]
    hospitals = np.array(test.hospitals) if any(test.hospitals) else random.integers(4, size=len(patients))[patients]
    for hospital in np.unique(hospitals):
        local = np.unique(patients[hospitals == hospital])
        drawn = [np.flatnonzero(patients == patient) for patient in random.choice(local, len(local))]
        images = np.concatenate(drawn)
        names = [str(number) for number, group in enumerate(drawn) for _ in group]
        labels = test.labels[images]
        pairs = combinations(np.flatnonzero(np.bincount(labels) >= MIN_CLASS_PATIENTS), 2)
        swapped = [np.select([labels == first, labels == second], [second, first], labels) for first, second in pairs]
        noise = ScoreNoise(int(random.integers(2**62)))
        yield [
            evaluate_logits(variant, logits[images], names, min_patients=MIN_CLASS_PATIENTS, noise=noise)
            for variant in (labels, *swapped)
        ]


def positive_rates(results: Sequence[EvaluationResults], truth: ScoreHistograms) -> dict[object, float]:
    """Return the shares of the true negatives and positives of each class that reach the thresholds of `results`."""
    pooled = pool_scores(results)
    assert pooled is not None
    return {
        (index, name, side): count_at_or_above(histogram, point.threshold) / max(histogram.sum(), 1)
        for index, scores in enumerate(pooled)
        for name, point in operating_points(*scores).items()
        for side, histogram in enumerate(truth[index])
    }


def measure(recording: Recording, draws: int) -> list[str]:
    random = np.random.default_rng(0)
    honest_flags = []
    swaps = []  # whether each is caught, and its shift
    for _ in range(draws):
        hospitals = [*draw_results(recording, random)]
        honest = [variants[0] for variants in hospitals]
        honest_flags += [bool(find_contradicted_classes(results)) for results in honest]
        truth = np.sum([results.scores for results in honest if results.scores is not None], axis=0)
        before = positive_rates(honest, truth)
        for index, (_, *variants) in enumerate(hospitals):
            for swapped in variants:
                after = positive_rates([*honest[:index], swapped, *honest[index + 1 :]], truth)
                shift = max(abs(after[key] - before[key]) for key in before.keys() & after.keys())
                swaps.append((bool(find_contradicted_classes(swapped)), shift))
    missed = [shift for is_caught, shift in swaps if not is_caught] or [0]
    caught = [is_caught for is_caught, shift in swaps if shift > HARMFUL_SHIFT]
    shifts = np.percentile(missed, [50, 95, 100])
    return [format_rate(honest_flags), format_rate(caught), *(f"{100 * shift:.0f}" for shift in shifts)]


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, nargs="+", help="data sets' folders")
    parser.add_argument("--recipe", default="126px-12-epochs")
    parser.add_argument("--draws", type=int, default=100)
    arguments = parser.parse_args()
    rows = {data.name: measure(Recording.load(data, arguments.recipe), arguments.draws) for data in arguments.data}
    columns = ["Honest left out", "Harmful swaps caught", "Missed shift: median", "95th percentile", "Largest"]
    print_table("Screening of evaluation results", columns, rows)


if __name__ == "__main__":
    main()
