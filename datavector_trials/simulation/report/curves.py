"""Training curves: the loss and the validation metrics after each epoch or round of a simulation's trainings."""

import json
import math
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from datavector.utils.csv_text import write_table
from datavector.utils.fs import write_json
from datavector.utils.paths import is_file
from datavector_trials.simulation.options import RowKind

if TYPE_CHECKING:
    from datavector.training.trainer import EpochReport


class CurvePoint(NamedTuple):
    """A line of training.csv. Validation metrics are NaN without a validation split.

    Attributes:
        method: the row that the training is for: "merged", "fedavg" or "pooled".
        round: the generation, from 0, or FedAvg's round, from 1.
        epoch: the epochs so far, over all generations or rounds.
    """

    method: str
    hospital: str
    round: int
    epoch: float
    train_loss: float
    val_loss: float
    val_accuracy: float
    val_balanced_accuracy: float
    learning_rate: float

    @classmethod
    def from_report(cls, report: EpochReport, method: RowKind, hospital: str, round_: int, epoch: float) -> CurvePoint:
        validation = report.val_loss, report.val_accuracy, report.val_balanced_accuracy
        return cls(method.value, hospital, round_, epoch, report.train_loss, *validation, report.learning_rate)


def save_curve(path: Path, points: Iterable[CurvePoint]) -> None:
    write_json(path, [point._asdict() for point in points])


def load_curve(path: Path) -> list[CurvePoint]:
    """Read the points of `save_curve`. There are none if training has not finished."""
    return [CurvePoint(**point) for point in json.loads(path.read_bytes())] if is_file(path) else []


def write_csv(points: Iterable[CurvePoint], path: Path) -> None:
    """Write the points as CSV, with empty cells for NaN."""
    write_table(path, [CurvePoint._fields, *(map(_format_cell, point) for point in points)], bom="never", mode=0o644)


def _format_cell(value: object) -> str:
    if not isinstance(value, float):
        return str(value)
    return "" if math.isnan(value) else f"{value:.6g}"
