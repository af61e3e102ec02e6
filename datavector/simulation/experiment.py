"""The steps that fill the table of a simulation, run in order with progress and time left."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE
from datavector.simulation import controls
from datavector.simulation.federation import Federation, Generation, NoModel
from datavector.simulation.options import RowKind
from datavector.simulation.results import Row, SimulationResult, format_estimate
from datavector.training.lr_schedule import BatchSchedule
from datavector.utils.console import ProgressCallback, print_line, progress
from datavector.utils.fs import atomic_write, write_json

BASE = "Base model"
PLAIN_SUM = "Plain sum (the paper)"
ZERO_VECTORS = "Control: zero vectors"
RANDOM_VECTORS = "Control: random vectors"
POOLED_TRAINING = "Pooled training"

# Costs are in forward passes of one image, and only serve to estimate the time left.
TRAINING_COST = 2.0  # of one image in one training step
CACHED_COST_FACTOR = 0.2  # on that cost, if the frozen blocks' output is cached
MERGE_COST = 400.0  # of the Jobs of one generation

WeightsWithNotes = tuple[Path, list[str]]
"""The file of a model's weights, and notes on how it came about."""


def merged_name(generation: int) -> str:
    return f"Merged, generation {generation}"


def alone_name(hospital: str) -> str:
    return f"{hospital} alone"


@dataclass(frozen=True)
class Step:
    """A training, or the evaluation of one row.

    Attributes:
        result: the file that the step writes last. If it exists, the step is skipped.
        kind: of the row that `result` holds; None for a training.
    """

    label: str
    cost: float
    result: Path
    run: Callable[[ProgressCallback], object]
    kind: RowKind | None = None


@dataclass(frozen=True)
class Experiment:
    """Trains, merges and evaluates what the chosen rows need, and nothing else."""

    federation: Federation
    _generations: dict[int, Generation] = field(default_factory=dict)

    def run(self, kinds: Collection[RowKind]) -> SimulationResult:
        steps = [*self._steps(kinds)]
        pending = [step for step in steps if not step.result.is_file()]
        if len(pending) < len(steps):
            print_line(f"resuming: {len(steps) - len(pending)} of {len(steps)} steps are done")
        notes = self._run_steps(pending)
        rows = []
        for step in steps:
            if step.kind is not None and step.result.is_file():
                rows.append(self._row(step.kind, step))
                notes += [f"{step.label}: {note}" for note in json.loads(step.result.with_suffix(".json").read_bytes())]
        rows.sort(key=lambda row: [*RowKind].index(row.kind))
        patients = self.federation.evaluator.test_patients
        return SimulationResult(rows, len(patients), len(set(patients)), notes)

    def generation(self, number: int) -> Generation:
        """The releases of a generation of the default pipeline."""
        if number not in self._generations:
            previous = self.generation(number - 1) if number else None
            self._generations[number] = self.federation.release(self.federation.vectors(previous), previous)
        return self._generations[number]

    def _run_steps(self, steps: list[Step]) -> list[str]:
        """Run steps under one progress bar. Returns notes on the models that could not be made."""
        total = round(sum(step.cost for step in steps))
        done = 0.0
        notes = []
        with progress("simulation") as show:

            def show_part(cost: float, part: int, parts: int) -> None:
                show(round(done + cost * part / parts), total)

            for number, step in enumerate(steps, start=1):
                print_line(f"[{number}/{len(steps)}] {step.label}")
                show_part(step.cost, 0, 1)
                try:
                    step.run(partial(show_part, step.cost))
                except NoModel as error:
                    if step.kind is not None:
                        notes.append(f"{step.label} is missing: {error}")
                done += step.cost
                if step.kind is not None and step.result.is_file():
                    print_line(f"      accuracy, %: {format_estimate(self._row(step.kind, step).accuracy)}")
        return notes

    def _row(self, kind: RowKind, step: Step) -> Row:
        return self.federation.evaluator.row(kind, step.label, np.load(step.result))

    # --- The plan

    def _steps(self, kinds: Collection[RowKind]) -> Iterator[Step]:
        """Yield the steps in an order in which the cheap and the most wanted results come first."""
        federation = self.federation
        visit_cost = MERGE_COST + sum(len(hospital.train.images) for hospital in federation.hospitals.values())
        if RowKind.BASE in kinds:
            yield self._evaluation(RowKind.BASE, BASE, self._base_model)
        if set(kinds) & {RowKind.ALONE, RowKind.SUM, RowKind.MERGED, RowKind.RANDOM}:
            yield from (self._training(federation, name, 0) for name in federation.hospitals)
        for name in federation.hospitals if RowKind.ALONE in kinds else ():
            yield self._evaluation(RowKind.ALONE, alone_name(name), partial(_local_model, federation, name))
        for number in range(federation.last_generation + 1) if RowKind.MERGED in kinds else ():
            if number:
                yield from (self._training(federation, name, number) for name in federation.hospitals)
            yield self._evaluation(RowKind.MERGED, merged_name(number), partial(self._merged, number), visit_cost)
        if RowKind.SUM in kinds:
            yield self._evaluation(RowKind.SUM, PLAIN_SUM, lambda: (controls.plain_sum(federation), []))
        if RowKind.ZERO in kinds:
            make = partial(self._control, RowKind.ZERO, controls.zero_vectors)
            yield self._evaluation(RowKind.ZERO, ZERO_VECTORS, make, visit_cost)
        if RowKind.RANDOM in kinds:
            make = partial(self._control, RowKind.RANDOM, controls.random_vectors)
            yield self._evaluation(RowKind.RANDOM, RANDOM_VECTORS, make, visit_cost)
        if RowKind.POOLED in kinds:
            pooled = controls.pooled(federation)
            yield self._training(pooled, controls.POOLED, 0)
            yield self._evaluation(RowKind.POOLED, POOLED_TRAINING, partial(_local_model, pooled, controls.POOLED))

    def _training(self, federation: Federation, name: str, generation: int) -> Step:
        def run(show: ProgressCallback) -> None:
            previous = self.generation(generation - 1) if generation else None
            if previous is None or name in previous.retraining:
                federation.train(name, previous, show)

        label = f"Training: {name}" + (f", generation {generation}" if generation else "")
        return Step(label, _training_cost(federation, name), federation.vector_path(name, generation), run)

    def _evaluation(
        self, kind: RowKind, model: str, make: Callable[[], WeightsWithNotes], make_cost: float = 0
    ) -> Step:
        evaluator = self.federation.evaluator
        path = self.federation.folder / "logits" / f"{model.replace(':', '')}.npy"

        def run(_show: ProgressCallback) -> None:
            weights, notes = make()
            path.parent.mkdir(exist_ok=True)
            write_json(path.with_suffix(".json"), notes)
            with atomic_write(path) as file:
                np.save(file, evaluator.test_logits(weights))

        factor = CACHED_COST_FACTOR if evaluator.base.caches_activations else 1
        return Step(model, make_cost + factor * len(evaluator.test.images), path, run, kind)

    # --- The models

    def _base_model(self) -> WeightsWithNotes:
        base = self.federation.base
        notes = (
            [] if base.reference_summary else ["its head is untrained, because the aggregator has no labelled images"]
        )
        return base.path / BASE_WEIGHTS_FILE, notes

    def _merged(self, number: int) -> WeightsWithNotes:
        generation = self.generation(number)
        return generation.weights, [*generation.notes]

    def _control(self, kind: RowKind, write_vectors: Callable[[Federation], dict[str, Path]]) -> WeightsWithNotes:
        generation = self.federation.release(write_vectors(self.federation), control=kind.value)
        return generation.weights, [*generation.notes]


def _local_model(federation: Federation, name: str) -> WeightsWithNotes:
    return federation.local_model(federation.train(name)), []


def _training_cost(federation: Federation, name: str) -> float:
    base = federation.base
    settings = federation.settings.training
    images = len(federation.hospitals[name].train.images)
    schedule = BatchSchedule(
        max(images, 1), settings.with_recipe_defaults(base.recipe), settings.min_steps(base.recipe)
    )
    factor = CACHED_COST_FACTOR if base.caches_activations else 1
    return images + factor * TRAINING_COST * schedule.total_steps * schedule.batch_size
