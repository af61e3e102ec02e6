"""Draw a simulation's results as charts: each model's metrics with their intervals, and the training curves."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties, findfont, get_font

from datavector.simulation.curves import CurvePoint
from datavector.simulation.options import RowKind
from datavector.simulation.results import METRIC_TITLES, Row, SimulationResult

COLOURS = {RowKind.MERGED: "#1f6f54", RowKind.ALONE: "#3f6f9f", RowKind.FEDAVG: "#8f4f8f", RowKind.POOLED: "#b8791f"}
BASELINE_COLOUR = "#777777"
METHOD_TITLES = {RowKind.MERGED: "DataVector", RowKind.FEDAVG: "FedAvg", RowKind.POOLED: "Pooled training"}
CURVE_TITLES = {"train_loss": "Training loss", "val_balanced_accuracy": "Balanced accuracy, validation"}


def draw_chart(result: SimulationResult, path: Path) -> None:
    figure = Figure(figsize=(5.5, len(METRIC_TITLES) * (0.24 * len(result.rows) + 0.7) + 0.5), layout="constrained")
    panels = figure.subplots(len(METRIC_TITLES))  # one below another, so that they are legible on a phone
    for axes, (metric, title) in zip(panels, METRIC_TITLES.items(), strict=True):
        for position, row in enumerate(result.rows):
            value, low, high = (100 * fraction for fraction in row.bootstrap.estimate(metric))
            colour = COLOURS.get(row.kind, BASELINE_COLOUR)
            axes.hlines(position, low, high, color=colour, linewidth=2, alpha=0.5)
            axes.plot(value, position, "o", color=colour)
        best = result.best_hospital(metric)
        if best is not None:
            value = 100 * best.bootstrap.estimate(metric).value
            axes.axvline(value, color=COLOURS[RowKind.ALONE], linestyle=":", linewidth=1)
        axes.set_xlabel(f"{title}, %")
        axes.grid(axis="x", alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
        axes.set_yticks(range(len(result.rows)), [_label(row) for row in result.rows], parse_math=False)
        axes.set_ylim(len(result.rows) - 0.4, -0.6)
    legend = "\nThe dotted line is the best hospital alone" if result.best_hospital() else ""
    figure.suptitle(f"{result.test_images:,} test {result.unit}s, with 95% confidence intervals{legend}", fontsize=10)
    figure.savefig(path, dpi=130)


def _label(row: Row) -> str:
    """The row's name, in ASCII if the font lacks one of its characters."""
    font = get_font(findfont(FontProperties()))
    return row.model if all(font.get_char_index(ord(character)) for character in row.model) else row.ascii_name


def draw_curves(points: Sequence[CurvePoint], path: Path) -> None:
    """Draw a column of panels for each method, with a line for each hospital."""
    methods = [method for method in METHOD_TITLES if any(point.method == method for point in points)]
    metrics = [metric for metric in CURVE_TITLES if any(not math.isnan(getattr(point, metric)) for point in points)]
    hospitals = [*dict.fromkeys(point.hospital for point in points if point.method != RowKind.POOLED)]
    figure = Figure(figsize=(3.5 * len(methods) + 2, 2.6 * len(metrics) + 0.6), layout="constrained")
    panels = figure.subplots(len(metrics), len(methods), sharex=True, sharey="row", squeeze=False)
    legend = {}
    for column, method in enumerate(methods):
        panels[0, column].set_title(METHOD_TITLES[method], fontsize=10)
        panels[-1, column].set_xlabel("Epoch")
        for hospital in dict.fromkeys(point.hospital for point in points if point.method == method):
            curve = [point for point in points if (point.method, point.hospital) == (method, hospital)]
            colour = "black" if method is RowKind.POOLED else f"C{hospitals.index(hospital)}"
            for axes, metric in zip(panels[:, column], metrics, strict=True):
                values = [getattr(point, metric) for point in curve]
                (legend[hospital],) = axes.plot([point.epoch for point in curve], values, ".-", color=colour)
    for axes, metric in zip(panels[:, 0], metrics, strict=True):
        axes.set_ylabel(CURVE_TITLES[metric])
    for axes in panels.flat:
        axes.locator_params("x", integer=True)
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(legend.values(), legend.keys(), loc="outside right upper", frameon=False)
    figure.savefig(path, dpi=130)
