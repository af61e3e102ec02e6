"""Shows how good each model of the demo is: as a table, as a picture, and in report.json."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.table import Table

from datavector.evaluation.classification import (
    Confusion,
    accuracy,
    accuracy_margins,
    balanced_accuracy,
    format_with_margin,
)
from datavector.utils.fs import write_json

SITE, HOSPITAL, MERGED = "site", "hospital", "merged"
_COLOURS = {SITE: "#c9b458", HOSPITAL: "#8fa3b5", MERGED: "#1f6f54"}
TIE = 0.03  # a smaller difference of balanced accuracy counts as a tie


@dataclass(frozen=True)
class Row:
    """The result of a model on the test images.

    Attributes:
        kind: who made the model: SITE, HOSPITAL or MERGED.
    """

    kind: str
    label: str
    confusion: Confusion

    @property
    def accuracy(self) -> float:
        return accuracy(self.confusion)

    @property
    def balanced_accuracy(self) -> float:
        return balanced_accuracy(self.confusion)


def verdict(rows: Sequence[Row]) -> str:
    """A sentence that compares the released model, which is the last one, with the best of a hospital alone."""
    merged = [row for row in rows if row.kind == MERGED][-1]
    alone = max((row for row in rows if row.kind == HOSPITAL), key=lambda row: row.balanced_accuracy)
    gain = merged.balanced_accuracy - alone.balanced_accuracy
    if abs(gain) < TIE:
        return f"The released model is as good as the best hospital's own ({gain:+.1%} balanced accuracy: a tie)."
    than = f"than the best hospital's own, by {100 * abs(gain):.1f} points of balanced accuracy"
    return (
        f"The released model is better {than}." if gain > 0 else f"The released model is WORSE {than}: do not use it."
    )


def show(rows: Sequence[Row], seconds: Mapping[str, float], folder: Path) -> None:
    """Prints the table, and writes report.json and report.png into `folder`."""
    images = int(rows[0].confusion.sum())
    content = [
        {"model": row.label, "kind": row.kind, "accuracy": row.accuracy, "balanced_accuracy": row.balanced_accuracy}
        for row in rows
    ]
    rounded = {stage: round(each, 1) for stage, each in seconds.items()}
    write_json(folder / "report.json", {"models": content, "test_images": images, "seconds": rounded})
    _draw(rows, folder / "report.png")
    table = Table("model", "accuracy", "balanced", title=f"On {images} test images that nobody trained on")
    for row in rows:
        errors = accuracy_margins(row.confusion)
        style = "bold green" if row.kind == MERGED else ""
        table.add_row(
            row.label,
            format_with_margin(row.accuracy, errors[0]),
            format_with_margin(row.balanced_accuracy, errors[1]),
            style=style,
        )
    console = Console()
    console.print(table)
    console.print(verdict(rows))
    stages = ", ".join(f"{stage} {each:.0f} s" for stage, each in seconds.items())
    console.print(f"Time: {stages}; {sum(seconds.values()):.0f} s in all")


def _draw(rows: Sequence[Row], path: Path) -> None:
    import matplotlib as mpl

    mpl.use("agg")
    from matplotlib import pyplot as plt

    rows = rows[::-1]
    figure, axes = plt.subplots(figsize=(8, 0.4 * len(rows) + 1.2), layout="constrained")
    bars = axes.barh(
        [row.label for row in rows],
        [100 * row.balanced_accuracy for row in rows],
        color=[_COLOURS[row.kind] for row in rows],
    )
    axes.bar_label(bars, fmt="%.1f", padding=3)
    axes.set(xlim=(0, 105), xlabel="balanced accuracy on the common test images, %")
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=120)
    plt.close(figure)
