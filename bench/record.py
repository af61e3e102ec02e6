"""Simulate the rows of the README's table for some data sets and seeds, and record them as `bench.recorded` does.

    python -m bench.record DATA/knee DATA/skin-sites-224 --seeds 0 1 2

The simulations run side by side, each with a log beside its folder in --output. Rows whose probabilities are saved are
skipped, and a simulation that was stopped resumes. `bench.accuracy` then prints the table.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from bench.common.cli import create_parser
from bench.recorded import FEDAVG_OPTIONS, SHARED_MODELS, add_models, alone_models, is_recorded, recipe_folder_name
from datavector.artifacts.training_recipe import DEFAULT_RECIPE
from datavector.data.predictions_csv import PREDICTIONS_FILE
from datavector.utils.console import print_line
from datavector.utils.cpu_memory import available_cores
from datavector_trials.simulation.options import RowKind

FLIPS = {"knee": "horizontal", "skin": "both"}  # by the first word of a data set's name
ROWS = [kind.value for kind in RowKind if kind is not RowKind.BASE]


@dataclass(frozen=True)
class Simulation:
    """One data set with one seed."""

    data: Path
    seed: int
    size: int
    epochs: int

    @property
    def recipe(self) -> str:
        return recipe_folder_name(f"{self.size}px-{self.epochs}-epochs", self.seed)

    @property
    def name(self) -> str:
        return f"{self.data.name}-{self.recipe}"

    def missing_rows(self, rows: Sequence[str]) -> list[str]:
        """Return the rows of which a model is not recorded. A hospital that cannot train has no model alone."""
        saved = {model for model in SHARED_MODELS if is_recorded(self.data, self.recipe, model)}
        missing = {kind for model, kind in SHARED_MODELS.items() if model not in saved}
        if not any(is_recorded(self.data, self.recipe, model) for model in alone_models(self.data)):
            missing.add(RowKind.ALONE)
        return [row for row in rows if RowKind(row) in missing]

    def run(self, rows: Sequence[str], output: Path, threads: int) -> bool:
        """Simulate and record the missing rows. Return False if the simulation fails."""
        missing = self.missing_rows(rows)
        if not missing:
            print_line(f"{self.name}: recorded already")
            return True
        folder = output / self.name
        options = {
            "flip": FLIPS[self.data.name.partition("-")[0]],
            "size": self.size,
            "epochs": self.epochs,
            "seed": self.seed,
            "rows": ",".join(missing),
            "output": folder,
        }
        if RowKind.FEDAVG.value in missing:
            options |= {"rounds": FEDAVG_OPTIONS.rounds, "fedavg-learning-rate": FEDAVG_OPTIONS.learning_rate}
        command = [sys.executable, "-m", "datavector", "simulate", str(self.data / "manifest.csv")]
        command += [f"--{name}={value}" for name, value in options.items()]
        log = output / f"{self.name}.log"
        print_line(f"{self.name}: simulating {options['rows']}; see {log}")
        environment = {"OMP_NUM_THREADS": str(threads), **os.environ}
        with log.open("ab") as file:
            has_failed = subprocess.call(command, stdout=file, stderr=file, env=environment) != 0
        if has_failed:
            print_line(f"{self.name} has failed: see {log}")
        else:
            add_models(folder, folder / PREDICTIONS_FILE, self.data)
        return not has_failed


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, nargs="+", help="the folders of knee or skin sets")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0], help="default: 0")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, help="default: all")
    parser.add_argument("--size", type=int, default=224, help="in pixels; default: %(default)s")
    parser.add_argument("--epochs", type=int, default=DEFAULT_RECIPE.epochs, help="default: %(default)s")
    parser.add_argument("--output", type=Path, default=Path("out/simulations"), help="default: %(default)s")
    parser.add_argument("--jobs", type=int, default=2, help="simulations at once, on one GPU; default: %(default)s")
    arguments = parser.parse_args()
    for data in arguments.data:
        if data.name.partition("-")[0] not in FLIPS or not (data / "manifest.csv").is_file():
            parser.error(f"{data} is not the folder of a knee or skin set; build one with `python -m bench.datasets`")
    simulations = [
        Simulation(data, seed, arguments.size, arguments.epochs)
        for seed in dict.fromkeys(arguments.seeds)
        for data in arguments.data
    ]
    jobs = max(1, min(arguments.jobs, len(simulations)))
    threads = max(1, available_cores() // jobs)
    arguments.output.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(jobs) as pool:
        successes = [
            *pool.map(lambda simulation: simulation.run(arguments.rows, arguments.output, threads), simulations)
        ]
    if not all(successes):
        raise SystemExit(f"{successes.count(False)} of the simulations have failed; the same command resumes")


if __name__ == "__main__":
    main()
