"""The demo's verdict reports the actual result, including a tie or a loss."""

import numpy as np
import pytest

from datavector.evaluation.samples import Samples
from datavector.labels import Classes
from datavector_trials.demo.report import verdict
from datavector_trials.simulation.experiment import FED3R
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.comparisons import ModelLogits, compare

LABELS = np.arange(100) % 2
TEST = Samples(Classes("ab"), LABELS, [*map(str, range(100))])
TIE = "is not clearly better or worse than"


def row(kind: RowKind, model: str, num_errors: int) -> ModelLogits:
    predictions = np.concatenate([1 - LABELS[:num_errors], LABELS[num_errors:]])
    return ModelLogits(model, kind, np.eye(2)[predictions])


@pytest.mark.parametrize(
    ("num_errors", "outcome", "points"),
    [(10, "is better than", "+20.0"), (29, TIE, "+1.0"), (50, "is worse than", "-20.0")],
)
def test_verdict_compares_last_merged_model_with_best_hospital(num_errors: int, outcome: str, points: str):
    rows = [
        row(RowKind.ALONE, "north alone", 40),
        row(RowKind.ALONE, "south alone", 30),
        row(RowKind.MERGED, "first", 0),
        row(RowKind.MERGED, "released", num_errors),
    ]
    text = verdict(compare(TEST, rows))
    assert outcome in text
    assert points in text


def test_verdict_reports_tie_with_control_beside_win_over_best_hospital():
    rows = [row(RowKind.ALONE, "north alone", 40), row(RowKind.MERGED, "released", 10), row(RowKind.FED3R, FED3R, 11)]
    _, hospital, control = verdict(compare(TEST, rows)).splitlines()
    assert "is better than the best hospital" in hospital
    assert f"{TIE} a linear probe" in control
    assert "+1.0" in control
