"""The daily time window for training (`training.hours`), such as 20:00-06:00, which leaves the GPU free by day."""

import os
import re
import threading
from datetime import datetime, time
from pathlib import Path
from zoneinfo import TZPATH

from agent.runtime import Agent
from datavector.utils.paths import is_file


def is_within_hours(hours: str, now: time | None = None) -> bool:
    """Whether the local time is within `hours`. An empty string means always."""
    if not hours:
        return True
    now = now or datetime.now().astimezone().time()
    begin, end = map(time.fromisoformat, hours.split("-"))
    if begin < end:
        return begin <= now < end
    return now >= begin or now < end  # the window spans midnight


def must_wait(agent: Agent, activity: str) -> bool:
    """Return whether the local time is outside `training.hours`. If so, log once that `activity` waits.

    The message includes the local time, so that a wrong time zone is noticed.
    """
    hours = agent.settings.training.hours
    if is_within_hours(hours):
        agent.status.clear("hours")
        return False
    message = f"{activity} waits for its hours, {hours} (training.hours)"
    local_time = f"{datetime.now().astimezone():%H:%M (UTC%z)}".replace("+0000", "")  # for example "13:32 (UTC+0100)"
    agent.status.update("hours", message, detail=f"; it is {local_time} here")
    return True


def unknown_zone() -> str:
    """Return the time zone in the variable TZ if this machine does not know it; otherwise "".

    With an unknown zone, the system silently uses UTC.
    """
    zone = os.environ.get("TZ", "").removeprefix(":")
    # A POSIX rule such as CET-1CEST is valid without a time zone file.
    is_posix_rule = re.match(r"(<[^>]+>|[A-Za-z]{3,})[+-]?\d", zone)
    is_valid = zone in ("", "UTC") or is_posix_rule or any(is_file(Path(folder, zone)) for folder in TZPATH)
    return "" if is_valid else zone


class StopOrWindowEnd(threading.Event):
    """An event that counts as set once `stop` is set, or outside the training hours.

    `wait` wakes early only for `stop`; it checks the hours when the timeout ends.
    """

    def __init__(self, stop: threading.Event, hours: str) -> None:
        super().__init__()
        self._stop = stop
        self._hours = hours

    def is_set(self) -> bool:
        return self._stop.is_set() or not is_within_hours(self._hours)

    def wait(self, timeout: float | None = None) -> bool:
        return self._stop.wait(timeout) or self.is_set()
