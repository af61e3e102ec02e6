"""Draw a simulation's results as a chart: each model's metrics with their confidence intervals."""

from __future__ import annotations

from pathlib import Path

from matplotlib.figure import Figure

from datavector.simulation.options import RowKind
from datavector.simulation.results import METRIC_TITLES, SimulationResult

COLOURS = {RowKind.MERGED: "#1f6f54", RowKind.ALONE: "#3f6f9f", RowKind.POOLED: "#b8791f"}
BASELINE_COLOUR = "#777777"


def draw_chart(result: SimulationResult, path: Path) -> None:
    figure = Figure(figsize=(11, 0.35 * len(result.rows) + 1.3), layout="constrained")
    panels = figure.subplots(1, len(METRIC_TITLES), sharey=True)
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
    panels[0].set_yticks(range(len(result.rows)), [row.model for row in result.rows])
    panels[0].invert_yaxis()
    figure.suptitle(f"{result.test_images:,} test images; bars are 95% bootstrap confidence intervals", fontsize=10)
    figure.savefig(path, dpi=130)
