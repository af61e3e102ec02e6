from __future__ import annotations

import re
import time
from pathlib import Path

import pytest

from datavector.demo.clock import TRAINING, Clock


class Time:
    """A clock that is set by hand."""

    def __init__(self) -> None:
        self.now = 1_000_000.0

    def pass_by(self, minutes: float) -> None:
        self.now += 60 * minutes


@pytest.fixture
def passing(monkeypatch: pytest.MonkeyPatch) -> Time:
    passing = Time()
    monkeypatch.setattr(time, "time", lambda: passing.now)
    return passing


def minutes(clock: Clock) -> int | None:
    found = re.search(r"about (\d+) min left", clock.line())
    return int(found[1]) if found else None


def test_the_time_that_is_left_follows_from_what_this_run_took_so_far(tmp_path: Path, passing: Time):
    clock = Clock(tmp_path)
    clock.work = {TRAINING: 20, "visits": 10}
    with clock.stage("base model"):
        assert clock.line() == "base model"
    with clock.stage(TRAINING):
        hospitals = clock.each(["north", "south"])
        log = tmp_path / f"{next(hospitals)}.log"
        passing.pass_by(5)
        assert clock.line() == f"{TRAINING}: north"  # nothing is known yet
        log.write_text("2026-12-18T06:00:00Z epoch 4 of 10: loss 1\n2026-12-18T06:01:00Z epoch 5 of 10: loss 1\n")
        assert "north, epoch 5 of 10" in clock.line()
        assert minutes(clock) == 25  # a quarter of this stage took 5 minutes, and the next one is half as long
        passing.pass_by(15)  # slower than before: something else computes here
        next(hospitals)
        assert minutes(clock) == 40
        passing.pass_by(20)
        assert list(hospitals) == []
    with clock.stage("visits"):
        assert minutes(clock) == 20
        clock.advance(9, 10)
        passing.pass_by(18)
        assert clock.line() == "visits: 90%; about 2 min left in all"
        passing.pass_by(1)
    assert clock.seconds == {"base model": 0, TRAINING: 40 * 60, "visits": 19 * 60}
