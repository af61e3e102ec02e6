"""The hours in which a hospital trains, such as 20:00-06:00: its GPU may serve people by day."""

from __future__ import annotations

import os
import re
import threading
from datetime import datetime, time
from pathlib import Path
from zoneinfo import TZPATH

from agent.runtime import Agent


def are_now(hours: str, now: time | None = None) -> bool:
    """True if it is within these hours, in local time. "" means always."""
    if not hours:
        return True
    now = now or datetime.now().astimezone().time()
    begin, end = (time.fromisoformat(each) for each in hours.split("-"))
    return begin <= now < end if begin < end else now >= begin or now < end


def must_wait(agent: Agent, what: str) -> bool:
    """True outside of training.hours. Prints once what waits, and the time here, which shows a wrong time zone."""
    hours = agent.settings.training.hours
    waits = not are_now(hours)
    sentence = f"{what} waits for its hours, {hours} (training.hours)" if waits else ""
    agent.say_once(sentence, "hours", detail=f"; it is {_time_here()} here")
    return waits


def _time_here() -> str:
    """The time here and its zone: 13:32 (UTC+0100)."""
    return f"{datetime.now().astimezone():%H:%M (UTC%z)}".replace("+0000", "")


def unknown_zone() -> str:
    """The time zone in TZ if this machine does not know it, and so takes UTC without a word; else ""."""
    zone = os.environ.get("TZ", "").removeprefix(":")
    is_rule = re.match(r"(<[^>]+>|[A-Za-z]{3,})[+-]?\d", zone)  # such as CET-1CEST, which needs no file
    known = zone in ("", "UTC") or is_rule or any(Path(folder, zone).is_file() for folder in TZPATH)
    return "" if known else zone


class Until(threading.Event):
    """An event that is set once `stop` is set, or the hours are over."""

    def __init__(self, stop: threading.Event, hours: str) -> None:
        super().__init__()
        self._stop = stop
        self._hours = hours

    def is_set(self) -> bool:
        return self._stop.is_set() or not are_now(self._hours)

    def wait(self, timeout: float | None = None) -> bool:
        return self._stop.wait(timeout) or self.is_set()
