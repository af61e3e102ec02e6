"""The table of a simulation: as Python objects, as text, and as JSON."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from datavector.simulation.metrics import METRICS, Bootstrap, Estimate
from datavector.simulation.options import RowKind

FORMAT = "datavector-simulation/1"
METRIC_TITLES = {"accuracy": "Accuracy", "balanced_accuracy": "Balanced accuracy", "auroc": "AUROC"}


@dataclass(frozen=True)
class Row:
    """One model's results on the test set. Metrics are shares from 0 to 1."""

    kind: RowKind
    model: str
    bootstrap: Bootstrap

    @property
    def accuracy(self) -> Estimate:
        return self.bootstrap.estimate("accuracy")

    @property
    def balanced_accuracy(self) -> Estimate:
        return self.bootstrap.estimate("balanced_accuracy")

    @property
    def auroc(self) -> Estimate:
        return self.bootstrap.estimate("auroc")

    def difference(self, other: Row, metric: str = "accuracy") -> Estimate:
        """This model's metric minus another's, with the interval of the paired differences."""
        return (self.bootstrap - other.bootstrap).estimate(metric)


@dataclass(frozen=True)
class SimulationResult:
    """The models of a simulation, compared on one test set. `print(result)` shows the table.

    Attributes:
        notes: what a reader of the table must know, such as a quarantined vector.
        release: the folder of the last merged model; None without the row "merged".
    """

    rows: Sequence[Row]
    test_images: int
    test_patients: int
    notes: Sequence[str] = ()
    release: Path | None = None

    def __getitem__(self, model: str) -> Row:
        """The row of a model, by its name in the table."""
        return {row.model: row for row in self.rows}[model]

    @property
    def merged(self) -> Row | None:
        """The row of the last merged model."""
        return next((row for row in reversed(self.rows) if row.kind is RowKind.MERGED), None)

    def best_hospital(self, metric: str = "accuracy") -> Row | None:
        """The hospital whose own model has the highest metric. Choosing it on the test set favours the hospital."""
        alone = [row for row in self.rows if row.kind is RowKind.ALONE]
        return max(alone, key=lambda row: row.bootstrap.estimate(metric).value, default=None)

    def differences_to_best_hospital(self, row: Row) -> dict[str, Estimate]:
        """The paired differences by metric; empty if no hospital was evaluated alone."""
        best = {metric: self.best_hospital(metric) for metric in METRICS}
        return {metric: row.difference(hospital, metric) for metric, hospital in best.items() if hospital}

    def __str__(self) -> str:
        figures = {row.model: [format_estimate(row.bootstrap.estimate(name)) for name in METRICS] for row in self.rows}
        lines = [
            f"{self.test_images:,} test images of {self.test_patients:,} patients. In %, "
            "with 95% confidence intervals:",
            *format_table(METRIC_TITLES.values(), figures),
        ]
        differences = {
            row.model: [format_difference(estimate) for estimate in self.differences_to_best_hospital(row).values()]
            for row in self.rows
            if row.kind is not RowKind.ALONE
        }
        if any(differences.values()):
            lines += ["", "Minus the best hospital alone in each metric. In points, with paired intervals:"]
            lines += format_table(METRIC_TITLES.values(), differences)
        if self.notes:
            lines += ["", *(f"Note: {note}" for note in self.notes)]
        return "\n".join(lines)

    def to_dict(self) -> dict[str, Any]:
        """The content of results.json."""
        rows = [
            {
                "kind": row.kind.value,
                "model": row.model,
                **_to_json({metric: row.bootstrap.estimate(metric) for metric in METRICS}),
                "minus_best_hospital": _to_json(self.differences_to_best_hospital(row)),
            }
            for row in self.rows
        ]
        test = {"images": self.test_images, "patients": self.test_patients}
        return {"format": FORMAT, "test": test, "rows": rows, "notes": [*self.notes]}


def format_estimate(estimate: Estimate) -> str:
    if math.isnan(estimate.value):
        return "undefined"
    return f"{100 * estimate.value:.1f} ({100 * estimate.low:.1f} to {100 * estimate.high:.1f})"


def format_difference(estimate: Estimate) -> str:
    if math.isnan(estimate.value):
        return "undefined"
    return f"{100 * estimate.value:+.1f} ({100 * estimate.low:+.1f} to {100 * estimate.high:+.1f})"


def format_table(titles: Iterable[str], cells_by_model: Mapping[str, Sequence[str]]) -> list[str]:
    """Align a header and a line for each model in columns."""
    table = [["Model", *titles], *([model, *cells] for model, cells in cells_by_model.items())]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return ["   ".join(map(str.ljust, cells, widths)).rstrip() for cells in table]


def _to_json(estimates: Mapping[str, Estimate]) -> dict[str, dict[str, float | None]]:
    return {
        metric: {name: None if math.isnan(value) else round(value, 5) for name, value in estimate._asdict().items()}
        for metric, estimate in estimates.items()
    }
