"""`--seeds`: the same simulation with further training seeds. All share the split, the base model and the test set."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

import numpy as np

from datavector.utils.console import print_line
from datavector_trials.simulation.experiment import Experiment
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.comparisons import compare
from datavector_trials.simulation.report.results import SimulationResult


def repetitions(first: Experiment, seeds: int) -> Iterator[Experiment]:
    """Yield an experiment for each seed after the first, in a folder of its own."""
    federation = first.federation
    settings = federation.settings
    for seed in range(settings.training.seed + 1, settings.training.seed + seeds):
        reseeded = settings.model_copy(update={"training": settings.training.model_copy(update={"seed": seed})})
        repeated = replace(federation, folder=federation.folder / f"seed-{seed}", settings=reseeded)
        yield Experiment(repeated, first.fedavg_options, first.titles)


def run_repetitions(
    result: SimulationResult, first: Experiment, others: Sequence[Experiment], kinds: Collection[RowKind]
) -> SimulationResult:
    """Run the other experiments, and give the first one's `result` the figures of all.

    A model that fails with any seed has no row: the mean of its other seeds would flatter it.
    """
    notes = [*result.notes]
    for experiment in others:
        seed = experiment.federation.settings.training.seed
        print_line(f"seed {seed}")
        notes += [f"With seed {seed}: {note}" for note in experiment.run(kinds).notes if note not in result.notes]
    runs = [{model.model: model.logits for model in experiment.logits(kinds)} for experiment in (first, *others)]
    models = [
        model._replace(logits=np.stack([run[model.model] for run in runs]))
        for model in first.logits(kinds)
        if all(model.model in run for run in runs)
    ]
    combined = compare(first.federation.evaluator.samples, models, first.titles)
    return replace(result, rows=combined.rows, table=combined.table, notes=notes, seeds=len(runs))
