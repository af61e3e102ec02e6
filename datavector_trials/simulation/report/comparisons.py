"""The evaluation table of a simulation: every model on every hospital's test patients, and the merged model's gains."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import ACCURACY, AUROC, AUROC_WITHIN, Bootstrap, bootstrap
from datavector.evaluation.class_pairs import find_unranked_pairs
from datavector.evaluation.samples import Samples
from datavector.evaluation.table import Figure, Table, evaluate, tabulate
from datavector.labels import count_labels
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.results import (
    AT_HOME,
    AVERAGE_HOSPITAL,
    BEST_HOSPITAL,
    ELSEWHERE,
    PERSONALISED,
    Row,
    SimulationResult,
    Site,
    Uploads,
)

BASELINES = (RowKind.FED3R, RowKind.FEDAVG, RowKind.POOLED)  # subtracted from the merged model


class ModelLogits(NamedTuple):
    """A model's logits on the test set.

    Attributes:
        kind: None for the personalised models, which are no single model.
        logits: shape (samples, classes), or (seeds, samples, classes).
        hospital: that has trained it alone.
    """

    model: str
    kind: RowKind | None
    logits: FloatArray
    hospital: str = ""
    uploads: Uploads | None = None


def compare(test: Samples, models: Sequence[ModelLogits], titles: Mapping[str, str] | None = None) -> SimulationResult:
    """Evaluate models, which are in the table's order. The result has no verdict yet.

    Args:
        titles: the hospitals' names for readers, where these differ.
    """
    titles = titles or {}
    rows = [
        Row(kind, model, bootstrap(test, logits), hospital, uploads)
        for model, kind, logits, hospital, uploads in models
        if kind
    ]
    result = SimulationResult(rows, len(test.labels), len(set(test.patients)), unit=test.classes.unit)
    logits = {model.model: model.logits for model in models}
    figures = [*evaluate(test, logits), *_differences(result)]
    alone = [model for model in models if model.hospital]
    if result.merged and alone and test.hospital_names:
        joined = {name: logits[name] for name in (result.merged.model, PERSONALISED) if name in logits}
        figures += _at_home(test, joined, {model.hospital: model.logits for model in alone})
        figures += _elsewhere(test, result.merged.model, logits, alone)
    parts = {name: test.subset(test.is_at(name)) for name in test.hospital_names}
    counts = [count_labels(part.labels, len(test.classes)) for part in parts.values()]
    return replace(
        result,
        table=Table(figure._replace(hospital=titles.get(figure.hospital, figure.hospital)) for figure in figures),
        sites=[Site(name, titles.get(name, name), len(set(part.patients))) for name, part in parts.items()],
        unranked_pairs=[] if test.classes.is_multilabel else find_unranked_pairs(test.classes, counts),
    )


def _differences(result: SimulationResult) -> Iterator[Figure]:
    """Yield each model minus the best hospital in each metric, and the last merged model minus its baselines."""
    alone = [row.bootstrap for row in result.rows if row.kind is RowKind.ALONE]
    winners = {(metric, ""): result.best_hospital(metric) for metric in (alone[0].metrics if alone else ())}
    best = Bootstrap({key: row.bootstrap[key] for key, row in winners.items() if row})
    for row in result.rows:
        if row.kind is not RowKind.ALONE:
            yield from tabulate(row.model, row.bootstrap - best, minus=BEST_HOSPITAL)
    if merged := result.merged:
        baselines = {AVERAGE_HOSPITAL: Bootstrap.mean(alone)} if alone else {}
        baselines |= {row.model: row.bootstrap for row in result.rows if row.kind in BASELINES}
        for name, baseline in baselines.items():
            yield from tabulate(merged.model, merged.bootstrap - baseline, minus=name)


def logits_at_home(test: Samples, alone: Mapping[str, FloatArray]) -> FloatArray:
    """Give each sample the logits of its hospital's model `alone`, or zeros if that hospital has none."""
    return np.sum([test.is_at(name)[:, None] * logits for name, logits in alone.items()], axis=0)


def _at_home(test: Samples, joined: Mapping[str, FloatArray], alone: Mapping[str, FloatArray]) -> Iterator[Figure]:
    """Compare models with each hospital alone on its own patients, and on those of all these hospitals together."""
    logits = {**joined, AT_HOME: logits_at_home(test, alone)}
    for figure in evaluate(test.at(alone), logits, [(name, AT_HOME) for name in joined]):
        is_pooled = figure.metric == AUROC and not figure.hospital  # it ranks one model's scores against another's
        if AT_HOME in (figure.model, figure.minus) and not is_pooled:
            yield figure


def _elsewhere(
    test: Samples, merged: str, logits: Mapping[str, FloatArray], alone: Sequence[ModelLogits]
) -> Iterator[Figure]:
    """Compare a model with each hospital's `alone` at all other hospitals, and average over these models."""
    differences = {}
    for model in alone:
        others = test.at(set(test.hospital_names) - {model.hospital})
        joined, separate = (bootstrap(others, logits[name], (AUROC_WITHIN, ACCURACY)) for name in (merged, model.model))
        differences[model.model] = joined - separate
    differences[AVERAGE_HOSPITAL] = Bootstrap.mean([*differences.values()])
    for name, difference in differences.items():
        yield from tabulate(merged, difference, minus=name, subgroup=ELSEWHERE)
