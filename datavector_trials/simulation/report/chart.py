"""Draw a simulation's results as charts: the cross-site matrix or each model's metrics, and the training curves."""

import math
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from datavector.evaluation.class_pairs import describe_unranked_pairs
from datavector.evaluation.gain import format_difference
from datavector.evaluation.roc import Estimate
from datavector.utils.fonts import legible
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.curves import CurvePoint
from datavector_trials.simulation.report.results import METRIC_TITLES, Question, SimulationResult

COLOURS = {RowKind.MERGED: "#1f6f54", RowKind.ALONE: "#3f6f9f", RowKind.FEDAVG: "#8f4f8f", RowKind.POOLED: "#b8791f"}
BASELINE_COLOUR = "#777777"
METHOD_TITLES = {RowKind.MERGED: "DataVector", RowKind.FEDAVG: "FedAvg", RowKind.POOLED: "Pooled training"}
CURVE_TITLES = {"train_loss": "Training loss", "val_balanced_accuracy": "Balanced accuracy, validation"}


def draw_chart(result: SimulationResult, path: Path) -> None:
    """Draw the main table: the cross-site matrix with the verdict's intervals, or else the models' metrics."""
    labels = {row.model: _hospital_name(row.model, row.ascii_name) for row in result.rows}
    figure = _cross_site_figure(result, labels) if result.matrix_models else _metrics_figure(result, labels)
    figure.savefig(path, dpi=130)


def _cross_site_figure(result: SimulationResult, labels: Mapping[str, str]) -> Figure:
    gains = {question: gain.auroc for question, gain in result.gains.items() if gain.auroc}
    heights = [0.3 * len(result.matrix_models), *([0.45 * len(gains)] if gains else [])]
    size = (max(7, 3.5 + 0.8 * len(result.sites)), sum(heights) + 1.2 * len(heights) + 0.4)
    figure = Figure(figsize=size, layout="constrained")
    panels = figure.subplots(len(heights), height_ratios=heights, squeeze=False)[:, 0]
    _draw_matrix(panels[0], result, labels)
    if gains:
        _draw_gains(panels[1], gains)
    if result.unranked_pairs and result.merged:
        pairs = legible(describe_unranked_pairs(result.unranked_pairs))
        note = f"This AUROC {pairs}. The merged model's pooled AUROC is {100 * result.merged.auroc.value:.1f}."
        figure.supxlabel(textwrap.fill(note, 100), fontsize=8, parse_math=False)
    return figure


def _draw_matrix(axes: Axes, result: SimulationResult, labels: Mapping[str, str]) -> None:
    models = result.matrix_models
    areas = []
    for position, model in enumerate(models):
        areas.append([figure.value if figure else math.nan for figure in result.matrix_row(model)])
        for column, text in enumerate([*result.matrix_cells(model), f"{100 * areas[-1][-1]:.1f}"]):
            axes.text(column, position, text, ha="center", va="center")
    axes.imshow(areas, cmap="Greens", vmin=0.5, vmax=1.25, aspect="auto")  # light enough for black text
    columns = [*(_hospital_name(site.title, site.hospital) for site in result.sites), "Within hospitals"]
    axes.set_xticks(range(len(columns)), columns, rotation=25, ha="right", parse_math=False)
    axes.set_yticks(range(len(areas)), [labels.get(model, model) for model in models], parse_math=False)
    axes.axvline(len(result.sites) - 0.5, color="white", linewidth=4)
    axes.spines[:].set_visible(False)
    axes.set_title("AUROC in % on each hospital's test set; * at home", fontsize=10)


def _draw_gains(axes: Axes, gains: Mapping[Question, Estimate]) -> None:
    for position, gain in enumerate(gains.values()):
        _draw_interval(axes, position, gain, COLOURS[RowKind.MERGED])
    labels = [f"{question}\n{format_difference(gain)}" for question, gain in gains.items()]
    axes.set_yticks(range(len(gains)), labels)
    axes.set_ylim(len(gains) - 0.4, -0.6)
    axes.axvline(0, color=BASELINE_COLOUR, linestyle=":", linewidth=1)
    axes.spines[["top", "right"]].set_visible(False)
    pooled = ", or pooled training" if Question.POOLED in gains else ""
    axes.set_title(f"The merged model minus training alone{pooled}", fontsize=10)
    axes.set_xlabel("Points of AUROC within hospitals, with 95% intervals")


def _draw_interval(axes: Axes, position: int, estimate: Sequence[float], colour: str) -> None:
    value, low, high = (100 * fraction for fraction in estimate)
    axes.hlines(position, low, high, color=colour, linewidth=2, alpha=0.5)
    axes.plot(value, position, "o", color=colour)


def _metrics_figure(result: SimulationResult, labels: Mapping[str, str]) -> Figure:
    figure = Figure(figsize=(5.5, len(METRIC_TITLES) * (0.24 * len(result.rows) + 0.7) + 0.5), layout="constrained")
    panels = figure.subplots(len(METRIC_TITLES))  # one below another, so that they are legible on a phone
    for axes, (metric, title) in zip(panels, METRIC_TITLES.items(), strict=True):
        for position, row in enumerate(result.rows):
            _draw_interval(axes, position, row.bootstrap.estimate(metric), COLOURS.get(row.kind, BASELINE_COLOUR))
        best = result.best_hospital(metric)
        if best is not None:
            value = 100 * best.bootstrap.estimate(metric).value
            axes.axvline(value, color=COLOURS[RowKind.ALONE], linestyle=":", linewidth=1)
        axes.set_xlabel(f"{title}, %")
        axes.grid(axis="x", alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
        axes.set_yticks(range(len(result.rows)), [labels[row.model] for row in result.rows], parse_math=False)
        axes.set_ylim(len(result.rows) - 0.4, -0.6)
    legend = "\nThe dotted line is the best hospital alone" if result.best_hospital() else ""
    figure.suptitle(f"{result.test_images:,} test {result.unit}s, with 95% confidence intervals{legend}", fontsize=10)
    return figure


def _hospital_name(name: str, ascii_name: str) -> str:
    """Return a hospital's name as the user wrote it, or its identifier if the font lacks a character."""
    return name if legible(name) == name else ascii_name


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
