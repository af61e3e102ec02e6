"""Add models to the test logits that an `Experiment` saves, and print them as tables."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np

from datavector.apps.simulation.experiment import POOLED_TRAINING, ZERO_VECTORS, Experiment, alone_name, merged_name
from datavector.apps.simulation.federation import Federation
from datavector.apps.simulation.options import RowKind
from datavector.apps.simulation.report.results import METRIC_TITLES, format_difference
from datavector.apps.simulation.report.tables import align_columns
from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import METRICS, metrics
from datavector.utils.fs import atomic_write


def logits_path(federation: Federation, model: str) -> Path:
    return federation.folder / "logits" / f"{model.replace(':', '')}.npy"


def load_logits(federation: Federation, model: str) -> FloatArray:
    return np.asarray(np.load(logits_path(federation, model)))


def save_logits(federation: Federation, model: str, logits: FloatArray) -> None:
    path = logits_path(federation, model)
    path.parent.mkdir(exist_ok=True)
    with atomic_write(path) as file:
        np.save(file, logits)


def evaluate_provisional_head(experiment: Experiment, generation: int) -> None:
    """Add the release that is made from a generation's vectors alone, before hospitals send feature statistics."""
    model = f"{merged_name(generation)}, provisional head"
    federation = experiment.federation
    if not logits_path(federation, model).is_file():
        weights = experiment.generation(generation).provisional_weights
        save_logits(federation, model, federation.evaluator.test_logits(weights))


def print_saved_models(federation: Federation) -> None:
    """Print the metrics of every saved model, its paired differences to the controls, and what the guards did."""
    alone = {alone_name(name) for name in federation.hospitals}
    titles = {logits_path(federation, ZERO_VECTORS).stem: ZERO_VECTORS}
    rows = []
    notes = []
    for path in sorted((federation.folder / "logits").glob("*.npy")):
        model = titles.get(path.stem, path.stem)
        kind = RowKind.ALONE if model in alone else RowKind.MERGED  # the table tells no other kinds apart
        rows.append(federation.evaluator.row(kind, model, np.load(path)))
        if path.with_suffix(".json").is_file():
            notes += [f"{model}: {note}" for note in json.loads(path.with_suffix(".json").read_bytes())]
    print(f"\n{federation.folder.name}: {federation.evaluator.result(rows, notes)}")
    for control in rows:
        if control.model.startswith((ZERO_VECTORS, POOLED_TRAINING)):
            differences = {
                row.model: [format_difference(row.difference(control, metric)) for metric in METRICS]
                for row in rows
                if row.kind is not RowKind.ALONE and row is not control
            }
            print_table(f"Minus {control.model!r}, in points:", METRIC_TITLES.values(), differences)


def format_metrics(federation: Federation, logits: FloatArray) -> list[str]:
    """Format accuracy, balanced accuracy and AUROC of a model's test logits."""
    return [f"{value:.3f}" for value in metrics(logits, federation.evaluator.test.labels.numpy())[0]]


def print_table(heading: str, titles: Iterable[str], cells_by_row: Mapping[str, Sequence[str]]) -> None:
    header, *lines = align_columns([["Model", *titles], *([row, *cells] for row, cells in cells_by_row.items())])
    print("", heading, header.replace("Model", "     ", 1), *lines, sep="\n", flush=True)
