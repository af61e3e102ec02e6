"""The FedAvg baseline (arXiv 1602.05629), on the product's trainer.

All hospitals take part in every round, with a fresh optimizer, and are weighted by their numbers of training samples.
One learning-rate schedule spans all rounds. A hospital's steps of all generations are divided among the rounds, and
rounded up.
"""

import math
import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, write_tensors
from datavector.errors import UsageError
from datavector.training.head_init import with_fitted_head, with_trained_head
from datavector.training.settings import RoundSettings, TrainSettings
from datavector.training.train import TrainResult, train
from datavector.utils.console import ProgressCallback, print_line
from datavector.utils.paths import is_file
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.inputs.partition import prefix_data_errors
from datavector_trials.simulation.options import FedAvgOptions, RowKind
from datavector_trials.simulation.report.curves import CurvePoint, save_curve


@dataclass(frozen=True)
class FedAvg:
    """A run of FedAvg among a federation's hospitals. Rounds are numbered from 1."""

    federation: Federation
    options: FedAvgOptions

    def __post_init__(self) -> None:
        rate = self.options.learning_rate
        limit = self.federation.base.recipe.max_learning_rate
        if rate and rate > limit:  # the trainer would use the limit, and the row would name another rate
            raise UsageError(
                f"--fedavg-learning-rate is {rate}, above the base model's limit", remedy=f"give at most {limit}"
            )

    @property
    def rounds(self) -> int:
        return self.options.rounds

    @property
    def folder(self) -> Path:
        name = f"{self.rounds}-rounds-{self.federation.total_epochs}-epochs"
        if self.options.learning_rate:
            name += f"-rate-{self.options.learning_rate}"
        return self.federation.folder / "fedavg" / name

    def weights(self, round_: int) -> Path:
        """The file of the global model after a round. Only the latest is kept."""
        return self.folder / f"round-{round_}.safetensors"

    def curve(self, round_: int) -> Path:
        return self.folder / f"round-{round_}.json"

    def steps_per_round(self, name: str) -> int:
        federation = self.federation
        steps_per_generation = federation.schedule(federation.hospitals[name]).total_steps
        return math.ceil((federation.last_generation + 1) * steps_per_generation / self.rounds)

    def run(self, on_step: ProgressCallback = lambda _done, _total: None) -> Path:
        """Run the remaining rounds, and return the file of the final weights."""
        total_steps = self.rounds * sum(map(self.steps_per_round, self.federation.hospitals))

        def show(steps_before: int, steps: int, done: int, total: int) -> None:
            on_step(steps_before + steps * done // total, total_steps)

        finished = max((number for number in range(self.rounds + 1) if is_file(self.weights(number))), default=0)
        steps_done = finished * total_steps // self.rounds
        for round_ in range(finished + 1, self.rounds + 1):
            print_line(f"      round {round_} of {self.rounds}")
            results = {}
            for name in self.federation.hospitals:
                steps = self.steps_per_round(name)
                results[name] = self.train_client(name, round_, partial(show, steps_done, steps))
                steps_done += steps
            self._aggregate(round_, results)
        return self.weights(self.rounds)

    def train_client(
        self, name: str, round_: int, on_step: ProgressCallback = lambda _done, _total: None
    ) -> TrainResult:
        """Train a hospital's model of a round from the previous global model, or return the result of an earlier call.

        It trains on all labels: leaving out small classes is a rule of DataVector's agents, not of FedAvg. In the
        first round it fits a head of its own. From then on it trains the averaged head.
        """
        hospital = self.federation.hospitals[name]
        shared = self.federation.settings.training.model_dump(include=TrainSettings.model_fields.keys() - {"epochs"})
        if self.options.learning_rate:
            shared["learning_rate"] = self.options.learning_rate
        settings = RoundSettings(
            **shared, round_index=round_ - 1, rounds=self.rounds, steps_per_round=self.steps_per_round(name)
        )
        folder = self.folder / "clients" / f"{name}.{round_}"
        folder.mkdir(parents=True, exist_ok=True)
        with prefix_data_errors(name):
            if round_ == 1:
                base = with_fitted_head(self.federation.base, hospital.train, settings, folder / "start.safetensors")
            else:
                base = with_trained_head(self.federation.base).starting_from(self.weights(round_ - 1))
            return train(base, hospital.train, hospital.val, settings, folder, min_class_size=1, on_step=on_step)

    def _aggregate(self, round_: int, results: dict[str, TrainResult]) -> None:
        epoch = self.federation.total_epochs * round_ / self.rounds
        points = [
            CurvePoint.from_report(result.history[-1], RowKind.FEDAVG, name, round_, epoch)
            for name, result in results.items()
        ]
        save_curve(self.curve(round_), points)
        average_weights(self.federation.base, [*results.values()], self.weights(round_))
        shutil.rmtree(self.folder / "clients")
        self.weights(round_ - 1).unlink(missing_ok=True)


def average_weights(base: BaseModelFolder, results: Sequence[TrainResult], path: Path) -> None:
    """Write the mean of the clients' tensors, weighted by their numbers of samples."""
    sample_counts = [result.num_samples for result in results]
    with ExitStack() as stack:
        files = [stack.enter_context(base.open_weights(result.weights)) for result in results]

        def average(name: str) -> FloatArray:
            tensors = (file.read(name).astype(np.float64) for file in files)
            total = sum(count * tensor for count, tensor in zip(sample_counts, tensors, strict=True))
            return np.asarray(total / sum(sample_counts), dtype=FLOAT)

        layout = base.trainable_layout
        write_tensors(path, layout, (average(spec.name) for spec in layout.tensors), mode=0o600)
