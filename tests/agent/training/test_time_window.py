from datetime import time
from threading import Event

import pytest

from agent.training.time_window import StopOrWindowEnd, is_within_hours, unknown_zone


@pytest.mark.parametrize(
    ("hours", "at", "within"),
    [
        ("", "12:00", True),
        ("20:00-06:00", "19:59", False),
        ("20:00-06:00", "20:00", True),
        ("20:00-06:00", "05:59", True),
        ("20:00-06:00", "06:00", False),
        ("08:00-17:30", "17:29", True),
        ("08:00-17:30", "03:00", False),
        ("00:00-00:00", "03:00", True),
    ],
)
def test_time_window_may_span_midnight(hours, at, within):
    assert is_within_hours(hours, time.fromisoformat(at)) is within


@pytest.mark.parametrize(
    ("zone", "unknown"),
    [
        ("", ""),
        ("UTC", ""),
        ("Europe/Berlin", ""),
        (":Europe/Berlin", ""),
        ("CET-1CEST,M3.5.0,M10.5.0/3", ""),
        ("<+03>-3", ""),
        ("Europe/Berln", "Europe/Berln"),
        ("Berlin", "Berlin"),
    ],
)
def test_unknown_time_zone_is_detected(monkeypatch, tmp_path, zone, unknown):
    (tmp_path / "Europe").mkdir()
    (tmp_path / "Europe" / "Berlin").touch()
    monkeypatch.setattr("agent.training.time_window.TZPATH", (str(tmp_path),))
    monkeypatch.setenv("TZ", zone)
    assert unknown_zone() == unknown


def test_stop_is_set_when_time_window_ends(monkeypatch):
    stop = StopOrWindowEnd(Event(), "20:00-06:00")
    monkeypatch.setattr("agent.training.time_window.is_within_hours", lambda _: True)
    assert not stop.is_set()
    monkeypatch.setattr("agent.training.time_window.is_within_hours", lambda _: False)
    assert stop.is_set()
    assert stop.wait(0)
