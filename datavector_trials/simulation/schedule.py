"""When simulated hospitals join, and how long their trainings take."""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from datavector.errors import UsageError
from datavector.utils.console import format_list

DURATION = r"[0-9]{1,6}(?:\.[0-9]{1,6})?[mhd]"
ENTRY = re.compile(rf"(?P<hospital>.+)=(?P<trains>{DURATION})?(?:@(?P<joins>{DURATION}))?")
UNITS = {"m": timedelta(minutes=1), "h": timedelta(hours=1), "d": timedelta(days=1)}
MAX_TRAINING = timedelta(days=30)
MAX_JOINING = timedelta(days=3650)
USAGE = "give HOSPITAL=TRAINING@JOINING in minutes, hours or days, such as north=10m,south=2h@7d,west=@30d"


class Timing(NamedTuple):
    """How long each of a hospital's trainings takes, and when its agent is started."""

    trains: timedelta = timedelta(minutes=30)
    joins: timedelta = timedelta()


@dataclass(frozen=True)
class Schedule:
    """The timing of every hospital, and whether the policy lists them all as `expectedMembers`."""

    timings: Mapping[str, Timing]
    expects_members: bool = False

    @classmethod
    def parse(
        cls, text: str, hospitals: Collection[str], titles: Mapping[str, str], *, expects_members: bool = False
    ) -> Schedule:
        """Parse `--schedule`. Hospitals that it omits get the default timing.

        Args:
            titles: hospitals' names as the user wrote them, where they differ.
        """
        names = {title: name for name, title in titles.items()} | {name: name for name in hospitals}
        timings: dict[str, Timing] = {}
        for entry in text.split(","):
            match = ENTRY.fullmatch(entry.strip())
            if not match or not (match["trains"] or match["joins"]):
                raise UsageError(f"--schedule has {entry!r}", remedy=USAGE)
            name = names.get(match["hospital"])
            if name is None or name in timings:
                problem = "twice" if name else "which is no hospital"
                remedy = f"name each of these at most once: {format_list(sorted(hospitals), len(hospitals))}"
                raise UsageError(f"--schedule names {match['hospital']!r}, {problem}", remedy=remedy)
            timing = Timing(**{part: _parse_duration(match[part]) for part in Timing._fields if match[part]})
            if not UNITS["m"] <= timing.trains <= MAX_TRAINING or timing.joins > MAX_JOINING:
                remedy = f"let a training take 1m to {MAX_TRAINING.days}d, and a hospital join by {MAX_JOINING.days}d"
                raise UsageError(f"--schedule has {entry!r}", remedy=remedy)
            timings[name] = timing
        return cls({name: timings.get(name, Timing()) for name in hospitals}, expects_members)


def _parse_duration(text: str) -> timedelta:
    return float(text[:-1]) * UNITS[text[-1]]


def format_time(elapsed: timedelta) -> str:
    """Format a time since the beginning, such as "7d 02:05"."""
    hours, minutes = divmod(elapsed.seconds // 60, 60)
    return f"{elapsed.days}d {hours:02}:{minutes:02}"
