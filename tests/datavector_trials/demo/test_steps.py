"""The demo numbers its steps without gaps, and times each of them."""

import time

import pytest

from datavector_trials.demo.steps import Step, Steps, print_detail


@pytest.mark.parametrize(("skipped", "number"), [([], "[7/9]"), ([Step.WITHDRAWAL], "[6/8]")])
def test_step_numbering_excludes_skipped_steps(skipped: list[Step], number: str, capsys: pytest.CaptureFixture[str]):
    with Steps(skipped=skipped).run(Step.EVALUATION, "Evaluation"):
        print_detail("first\n\nsecond")
    assert capsys.readouterr().out == f"\n{number} Evaluation\n      first\n\n      second\n"


def test_step_durations_are_recorded_under_report_keys(monkeypatch: pytest.MonkeyPatch):
    steps = Steps(skipped=[Step.WITHDRAWAL])
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", iter([100.0, 140.0]).__next__)
        with steps.run(Step.TRAINING, "Training"):
            pass
    assert steps.seconds == {
        "images": 0, "base model": 0, "training and upload": 40, "first model": 0, "withdrawal": 0, "retraining": 0,
        "visits": 0, "release": 0, "test": 0,
    }  # fmt: skip
