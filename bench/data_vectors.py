"""What the data vectors add: each generation beside zero vectors, each hospital alone, and pooled training.

    python -m bench.data_vectors DATA --output RESULTS knee-0 knee-1 skin-0
    python -m bench.data_vectors DATA --output RESULTS knee-0 --rows zero generation-0    # only these
    python -m bench.data_vectors DATA --output RESULTS knee-0 --rows                      # only the table
    python -m bench.data_vectors DATA --output OTHERS knee-0 --blocks 2

A run is a consortium of `bench.consortia` and a seed. It resumes where it was stopped. Hospitals have default settings.
Differences are paired, with 95% bootstrap intervals over test patients.
"""

from __future__ import annotations

from collections.abc import Collection

from bench.runs import create_runs_parser, open_runs, with_generations
from bench.tables import evaluate_provisional_head, print_saved_models
from datavector.simulation.experiment import Experiment
from datavector.simulation.federation import Federation
from datavector.simulation.options import RowKind

ROWS = {
    "generation-0": RowKind.MERGED,
    "zero": RowKind.ZERO,
    "alone": RowKind.ALONE,
    "generation-1": RowKind.MERGED,
    "pooled": RowKind.POOLED,
}


def main() -> None:
    parser = create_runs_parser(__doc__)
    parser.add_argument("--rows", nargs="*", choices=ROWS, default=[*ROWS])
    arguments = parser.parse_args()
    for run in open_runs(arguments):
        if arguments.rows:
            measure(run.federation, arguments.rows)
        print_saved_models(run.federation)


def measure(federation: Federation, rows: Collection[str]) -> None:
    """Train and merge what these rows need, and save each model's test logits."""
    last_generation = 1 if "generation-1" in rows else 0
    experiment = Experiment(with_generations(federation, last_generation))
    kinds = {ROWS[row] for row in rows}
    experiment.run(kinds)
    if RowKind.MERGED in kinds:
        for generation in range(experiment.federation.last_generation + 1):
            evaluate_provisional_head(experiment, generation)


if __name__ == "__main__":
    main()
