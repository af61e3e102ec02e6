"""The steps that fill the table of a simulation, run in order with progress and time left.

Tests: tests/datavector_trials/simulation/test_api.py, tests/datavector_trials/simulation/test_baselines.py.
"""

import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE
from datavector.errors import ArtifactError, DataVectorError
from datavector.evaluation.bootstrap import ACCURACY, bootstrap
from datavector.personalisation.choice import METHOD_VERSION
from datavector.training.cpu_time import training_cost
from datavector.utils.console import ProgressCallback, format_count, print_line, progress
from datavector.utils.fs import atomic_write, write_json
from datavector.utils.paths import is_file
from datavector_trials.simulation import controls
from datavector_trials.simulation.alone import alone_weights, train_alone
from datavector_trials.simulation.fedavg import FedAvg
from datavector_trials.simulation.federation import Federation, Generation, NoModel
from datavector_trials.simulation.inputs.hospital import Hospital
from datavector_trials.simulation.options import FedAvgOptions, RowKind
from datavector_trials.simulation.pooled import PooledTraining
from datavector_trials.simulation.progress import TotalProgress
from datavector_trials.simulation.report.comparisons import ModelLogits, compare
from datavector_trials.simulation.report.curves import load_curve
from datavector_trials.simulation.report.personalised import personalised_logits
from datavector_trials.simulation.report.results import (
    PERSONALISED,
    SimulationResult,
    Uploads,
    alone_name,
    format_estimate,
)
from datavector_trials.simulation.report.verdict import with_verdict

BASE = "Base model"
PLAIN_SUM = "Plain sum (the paper)"
FED3R = "Frozen backbone (Fed3R)"
POOLED_TRAINING = "Pooled training"

# Costs are in forward passes of one image, and only serve to estimate the time left.
MERGE_COST = 400.0  # of one merge Job

WeightsWithNotes = tuple[Path, list[str]]
"""The file of a model's weights, and notes on how it came about."""
NO_UPLOADS = Uploads(0, 0.0)


def merged_name(generation: int) -> str:
    return f"Merged, generation {generation}"


@dataclass(frozen=True)
class Step:
    """A training, or the evaluation of one row.

    Attributes:
        result: the file that the step writes last. If it exists, the step is skipped.
        kind: of the row that `result` holds; None for a training.
        uploads: counts the uploads behind that row, once it is finished.
        hospital: whose training alone that row shows.
        curves: the files of a training's curve.
    """

    label: str
    cost: float
    result: Path
    run: Callable[[ProgressCallback], object]
    kind: RowKind | None = None
    uploads: Callable[[], Uploads | None] = lambda: None
    hospital: str = ""
    curves: Sequence[Path] = ()


@dataclass(frozen=True)
class Experiment:
    """Trains, merges and evaluates what the chosen rows need, and nothing else.

    Attributes:
        titles: the table's names for hospitals, where they differ from those in the federation.
    """

    federation: Federation
    fedavg_options: FedAvgOptions = field(default_factory=FedAvgOptions)
    titles: Mapping[str, str] = field(default_factory=dict)
    _generations: dict[int, Generation | DataVectorError] = field(default_factory=dict)
    _failures: dict[str, DataVectorError] = field(default_factory=dict)  # by the step's label

    def run(self, kinds: Collection[RowKind]) -> SimulationResult:
        """Run the steps that are not done. A model whose training diverges or whose merge fails only gets a note.

        After any other error, `result` still has the finished rows.
        """
        steps = [*self._steps(kinds)]
        pending = [step for step in steps if not is_file(step.result)]
        if len(pending) < len(steps):
            print_line(f"resuming: {len(steps) - len(pending)} of {len(steps)} steps are done")
        self._run_steps(pending)
        result = self.result(kinds)
        errors = [error for error in self._failures.values() if not isinstance(error, NoModel)]
        if errors and not result.rows:
            raise errors[0]
        return result

    def result(self, kinds: Collection[RowKind]) -> SimulationResult:
        """Collect the finished rows, with a note on each that is missing."""
        steps = [*self._steps(kinds)]
        evaluations = [step for step in steps if step.kind is not None]
        finished = [step for step in evaluations if is_file(step.result)]
        notes = [
            f"{step.label} is missing: {self._failures.get(step.label, 'the simulation stopped before it')}"
            for step in evaluations
            if step not in finished
        ]
        for step in finished:
            notes += [f"{step.label}: {note}" for note in json.loads(step.result.with_suffix(".json").read_bytes())]
        curves = [point for step in steps for path in step.curves for point in load_curve(path)]
        evaluator = self.federation.evaluator
        result = compare(evaluator.samples, self.logits(kinds), self.titles)
        return with_verdict(replace(result, notes=notes, curves=curves, patient_ids=evaluator.patient_ids))

    def logits(self, kinds: Collection[RowKind]) -> list[ModelLogits]:
        """Load the test logits of the finished rows and personalised models, in the table's order."""
        models = []
        for step in self._steps(kinds):
            if (step.kind or step.label == PERSONALISED) and is_file(step.result):
                models.append(ModelLogits(step.label, step.kind, np.load(step.result), step.hospital, step.uploads()))
        return sorted(models, key=lambda model: [*RowKind].index(model.kind or RowKind.MERGED))

    def pending_cost(self, kinds: Collection[RowKind]) -> float:
        """The work that `run` has yet to do, in forward passes of one image."""
        return sum(step.cost for step in self._steps(kinds) if not is_file(step.result))

    def generation(self, number: int) -> Generation:
        """The release of a generation of the default pipeline. One that has failed is not built again."""
        if number not in self._generations:
            previous = self.generation(number - 1) if number else None
            try:
                self._generations[number] = self.federation.release(self.federation.vectors(previous), previous)
            except (NoModel, ArtifactError) as error:
                self._generations[number] = error
        generation = self._generations[number]
        if isinstance(generation, DataVectorError):
            raise generation
        return generation

    def _run_steps(self, steps: list[Step]) -> None:
        """Run steps under one progress bar."""
        with progress("simulation") as show:
            total = TotalProgress(show, sum(step.cost for step in steps))
            for number, step in enumerate(steps, start=1):
                print_line(f"[{number}/{len(steps)}] {step.label}")
                with total.step(step.cost) as show_step:
                    try:
                        step.run(show_step)
                    except (NoModel, ArtifactError) as error:
                        self._failures[step.label] = error
                        print_line(f"      failed: {error.message}")
                if step.kind is not None and is_file(step.result):
                    scores = bootstrap(self.federation.evaluator.samples, np.load(step.result), [ACCURACY])
                    print_line(f"      accuracy, %: {format_estimate(scores.estimate(ACCURACY))}")

    def _personalisation(self) -> Step:
        federation = self.federation
        path = (
            federation.folder / "logits" / f"Personalised {METHOD_VERSION}, generation {federation.last_generation}.npy"
        )

        def run(_show: ProgressCallback) -> None:
            generation = self.generation(federation.last_generation)
            logits = personalised_logits(federation, generation)
            with atomic_write(path) as file:
                np.save(file, logits)

        return Step(PERSONALISED, MERGE_COST + len(federation.evaluator.test.images), path, run)

    def _title(self, hospital: str) -> str:
        return self.titles.get(hospital, hospital)

    # --- The plan

    def _steps(self, kinds: Collection[RowKind]) -> Iterator[Step]:
        """Yield the steps in an order in which the cheap and the most wanted results come first."""
        federation = self.federation
        if RowKind.BASE in kinds:
            yield replace(self._evaluation(RowKind.BASE, BASE, self._base_model), uploads=lambda: NO_UPLOADS)
        if {RowKind.SUM, RowKind.MERGED} & {*kinds}:
            yield from (self._training(name, 0) for name in federation.hospitals)
        for name in federation.hospitals if RowKind.ALONE in kinds else ():
            yield from self._alone_steps(name)
        for number in range(federation.last_generation + 1) if RowKind.MERGED in kinds else ():
            if number:
                yield from (self._training(name, number) for name in federation.hospitals)
            step = self._evaluation(RowKind.MERGED, merged_name(number), partial(self._merged, number), MERGE_COST)
            yield replace(step, uploads=partial(self._uploads, number))
        has_own_patients = federation.evaluator.samples.is_at(*federation.hospitals).any()
        if RowKind.MERGED in kinds and has_own_patients:
            yield self._personalisation()
        if RowKind.SUM in kinds:
            step = self._evaluation(RowKind.SUM, PLAIN_SUM, lambda: (controls.plain_sum(federation), []))
            yield replace(step, uploads=partial(self._uploads, 0))
        if RowKind.FED3R in kinds:
            yield self._evaluation(RowKind.FED3R, FED3R, lambda: (controls.linear_probe(federation), []))
        if RowKind.FEDAVG in kinds:
            yield from self._fedavg_steps()
        if RowKind.POOLED in kinds:
            yield from self._pooled_steps()

    def _training(self, name: str, generation: int) -> Step:
        federation = self.federation

        def run(show: ProgressCallback) -> None:
            previous = self.generation(generation - 1) if generation else None
            if previous is None or name in previous.retraining:
                federation.train(name, previous, show)

        label = f"Training: {self._title(name)}" + (f", generation {generation}" if generation else "")
        label += f" ({format_count(federation.schedule(federation.hospitals[name]).total_steps, 'step')})"
        cost = _training_cost(federation, federation.hospitals[name])
        curve = federation.curve_path(name, generation)
        return Step(label, cost, federation.vector_path(name, generation), run, curves=[curve])

    def _alone_steps(self, name: str) -> Iterator[Step]:
        federation = self.federation
        hospital = federation.hospitals[name]
        model = alone_name(self._title(name))
        label = f"Training: {model} ({format_count(federation.schedule(hospital).total_steps, 'step')})"
        cost = _training_cost(federation, hospital)
        training = Step(label, cost, alone_weights(federation, name), partial(train_alone, federation, name))
        yield training
        step = self._evaluation(RowKind.ALONE, alone_name(name), partial(self._trained_weights, training))
        yield replace(step, label=model, hospital=name, uploads=lambda: NO_UPLOADS)

    def _fedavg_steps(self) -> Iterator[Step]:
        fedavg = FedAvg(self.federation, self.fedavg_options)
        model = self.fedavg_options.title
        weights = fedavg.weights(fedavg.rounds)
        curves = [fedavg.curve(round_) for round_ in range(1, fedavg.rounds + 1)]
        training = Step(f"Training: {model}", self.baseline_cost(), weights, fedavg.run, curves=curves)
        yield training
        step = self._baseline_evaluation(RowKind.FEDAVG, model, training)
        yield replace(step, uploads=lambda: Uploads(fedavg.rounds, fedavg.rounds * _megabytes(weights)))

    def _pooled_steps(self) -> Iterator[Step]:
        pooled = PooledTraining(self.federation)
        training = Step("Training: pooled", self.baseline_cost(), pooled.weights, pooled.run, curves=[pooled.curve])
        yield training
        yield self._baseline_evaluation(RowKind.POOLED, POOLED_TRAINING, training)

    def baseline_cost(self) -> float:
        """The cost of all hospitals' trainings, which a baseline or a schedule repeats."""
        federation = self.federation
        costs = (_training_cost(federation, hospital) for hospital in federation.hospitals.values())
        return (federation.last_generation + 1) * sum(costs)

    def _baseline_evaluation(self, kind: RowKind, model: str, training: Step) -> Step:
        """Evaluate the result of a training. More generations give it more epochs, so its file is named by them."""
        name = f"{model}, {self.federation.total_epochs} epochs"
        step = self._evaluation(kind, name, partial(self._trained_weights, training))
        return replace(step, label=model)

    def _evaluation(
        self, kind: RowKind, model: str, make: Callable[[], WeightsWithNotes], make_cost: float = 0
    ) -> Step:
        evaluator = self.federation.evaluator
        path = self.federation.folder / "logits" / f"{model.replace(':', '')}.npy"

        def run(_show: ProgressCallback) -> None:
            weights, notes = make()
            write_json(path.with_suffix(".json"), notes)
            with atomic_write(path) as file:
                np.save(file, evaluator.test_logits(weights))

        return Step(model, make_cost + len(evaluator.test.images), path, run, kind)

    # --- The models

    def _base_model(self) -> WeightsWithNotes:
        base = self.federation.base
        notes = (
            [] if base.reference_summary else ["its head is untrained, because the aggregator has no labelled images"]
        )
        return base.path / BASE_WEIGHTS_FILE, notes

    def _trained_weights(self, training: Step) -> WeightsWithNotes:
        if not is_file(training.result):
            raise self._failures[training.label]
        return training.result, []

    def _merged(self, number: int) -> WeightsWithNotes:
        generation = self.generation(number)
        return generation.weights, [*generation.notes]

    def _uploads(self, last_generation: int) -> Uploads:
        """Count the vectors up to a generation. A hospital that declines a merged model uploads none after it."""
        uploads = []
        for name in self.federation.hospitals:
            paths = (self.federation.vector_path(name, generation) for generation in range(last_generation + 1))
            sizes = [_megabytes(path) for path in paths if is_file(path)]
            uploads.append(Uploads(len(sizes), sum(sizes)))
        return max(uploads)


def _megabytes(path: Path) -> float:
    return path.stat().st_size / 1e6


def _training_cost(federation: Federation, hospital: Hospital) -> float:
    """The cost of a hospital's training in one generation."""
    return training_cost(federation.base, federation.schedule(hospital), len(hospital.train.images))
