"""How often the alert DataVectorPositiveShareChanged fires by chance, and how often it finds a changed share.

    python -m bench.safeguards.positive_share DATA/skin-sites

It uses the recorded test probabilities of the final model. Each draw resamples a hospital's images: 1,000 for the
baseline, and 200 recent ones. False alarms are measured at each class's threshold for 90% pooled specificity. For a
change, the hospital's highest 10% of scores are positive in the baseline, and then its highest 20%, 30% or none. The
table has the worst class. A draw is one look, whereas Prometheus looks continuously.
"""

import re
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.recorded import Recording
from datavector_trials.simulation.experiment import merged_name

RULES = Path(__file__).parents[2] / "charts/agent/rules.yaml"
BASELINE_SIZE = 1000
RECENT_SIZE = 200
CHANGED_SHARES = {"Tripling found": 0.3, "Doubling found": 0.2, "Collapse found": 0.0}


def read_limit() -> float:
    """Return the difference above which the charts' rule fires."""
    ((floor, errors),) = re.findall(r"> ([\d.]+) > ([\d.]+) \* 0\.5 \* sqrt", RULES.read_text(encoding="utf-8"))
    return max(float(floor), float(errors) * 0.5 * float(np.sqrt(1 / RECENT_SIZE + 1 / BASELINE_SIZE)))


def alarm_rates(baseline: NDArray[np.bool_], recent: NDArray[np.bool_], draws: int) -> NDArray[np.float64]:
    """Return how often the rule fires for each class, given the positive decisions, shape (images, classes)."""
    random = np.random.default_rng(0)

    def transformed_shares(is_positive: NDArray[np.bool_], size: int) -> NDArray[np.float64]:
        repeats = random.multinomial(size, np.full(len(is_positive), 1 / len(is_positive)), draws)
        return np.asarray(np.arcsin(np.sqrt((repeats @ is_positive + 0.375) / (size + 0.75))))

    difference = transformed_shares(recent, RECENT_SIZE) - transformed_shares(baseline, BASELINE_SIZE)
    return np.asarray((abs(difference) > read_limit()).mean(axis=0))


def measure(recording: Recording, draws: int) -> dict[str, list[str]]:
    scores = np.exp(recording.shared[merged_name(1)])
    labels = recording.test.labels
    thresholds = [np.quantile(scores[labels != index, index], 0.9) for index in range(scores.shape[1])]
    hospitals = np.array(recording.test.hospitals or [""] * len(scores))
    rows = {}
    for hospital in np.unique(hospitals):
        local = scores[hospitals == hospital]
        rates = [alarm_rates(local >= thresholds, local >= thresholds, draws).max()]
        baseline = local > np.quantile(local, 0.9, axis=0)
        for share in CHANGED_SHARES.values():
            rates.append(alarm_rates(baseline, local > np.quantile(local, 1 - share, axis=0), draws).min())
        rows[str(hospital) or "All"] = [f"{rate:.2%}" for rate in rates]
    return rows


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("--recipe", default="126px-12-epochs")
    parser.add_argument("--draws", type=int, default=10_000)
    arguments = parser.parse_args()
    rows = measure(Recording.load(arguments.data, arguments.recipe), arguments.draws)
    print_table("The alert on the share of positives", ["False alarms", *CHANGED_SHARES], rows)


if __name__ == "__main__":
    main()
