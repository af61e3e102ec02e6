"""The demo's verdict reports the actual result, including a tie or a loss."""

import numpy as np
import pytest

from datavector.evaluation.bootstrap import bootstrap
from datavector_trials.demo.report import verdict
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.results import Row, SimulationResult

LABELS = np.arange(100) % 2


def row(kind: RowKind, model: str, num_errors: int) -> Row:
    predictions = np.concatenate([1 - LABELS[:num_errors], LABELS[num_errors:]])
    return Row(kind, model, bootstrap(np.eye(2)[predictions], LABELS, [str(index) for index in range(100)]))


@pytest.mark.parametrize(
    ("num_errors", "outcome", "points"),
    [(10, "is better than", "+20.0"), (29, "ties with", "+1.0"), (50, "is worse than", "-20.0")],
)
def test_verdict_compares_last_merged_model_with_best_hospital(num_errors: int, outcome: str, points: str):
    rows = [
        row(RowKind.ALONE, "north alone", 40),
        row(RowKind.ALONE, "south alone", 30),
        row(RowKind.MERGED, "first", 0),
        row(RowKind.MERGED, "released", num_errors),
    ]
    text = verdict(SimulationResult(rows, 100, 100))
    assert outcome in text
    assert "south alone" in text
    assert points in text


def test_verdict_reports_tie_with_control_beside_win_over_best_hospital():
    rows = [row(RowKind.ALONE, "north alone", 40), row(RowKind.MERGED, "released", 10), row(RowKind.FED3R, "probe", 11)]
    _, hospital, control = verdict(SimulationResult(rows, 100, 100)).splitlines()
    assert "is better than the best hospital" in hospital
    assert "ties with a linear probe" in control
    assert "+1.0" in control
