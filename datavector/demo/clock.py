"""Shows which stage of the demo runs, and about how long all the others take."""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from datavector.utils.console import live_status

TRAINING = "training and upload"
_EPOCH = re.compile(r" epoch (\d+) of (\d+):")  # in an agent's log


class Clock:
    """Times the stages, and shows lines such as `training and upload: north, epoch 3 of 5; about 4 min left in all`.

    Attributes:
        seconds: how long each finished stage took.
        work: how much work each stage from TRAINING on is, in any unit. The time left follows from this, and from how
            long the work that is done took in this run.
    """

    def __init__(self, logs: Path) -> None:
        self.seconds: dict[str, float] = {}
        self.work: Mapping[str, float] = {}
        self._logs = logs
        self._stage, self._now = "", ""
        self._started, self._done, self._turn = 0.0, 0.0, 0.0

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        self._stage, self._now, self._started, self._done = name, "", time.time(), 0.0
        with live_status(self.line):
            yield
        self.seconds[name] = time.time() - self._started

    def each(self, hospitals: Collection[str]) -> Iterator[str]:
        """The hospitals in turn. Each does the same share of the stage's work."""
        self._turn = 1 / len(hospitals)
        for number, hospital in enumerate(hospitals):
            self._now, self._done = hospital, number * self._turn
            yield hospital

    def advance(self, done: int, total: int) -> None:
        """Notes how far a stage without hospitals is."""
        self._now, self._done = f"{done / total:.0%}", done / total

    def line(self) -> str:
        text, done = f"{self._stage}: {self._now}" if self._now else self._stage, self._done
        log = self._logs / f"{self._now}.log"
        if self._stage == TRAINING and log.is_file() and (epochs := _EPOCH.findall(log.read_text(encoding="utf-8"))):
            text += ", epoch {} of {}".format(*epochs[-1])
            done += self._turn * int(epochs[-1][0]) / int(epochs[-1][1])
        left = self._left(done)
        if left is None:
            return text
        return f"{text}; {f'about {left / 60:.0f} min' if left > 90 else 'a minute or less'} left in all"

    def _left(self, done: float) -> float | None:
        """Seconds until the end of the last stage, if the share `done` of this one is done; None if nothing is yet."""
        finished = [stage for stage in self.work if stage in self.seconds]
        work = sum(self.work[stage] for stage in finished) + done * self.work.get(self._stage, 0)
        if not work:
            return None
        passed = sum(self.seconds[stage] for stage in finished) + time.time() - self._started
        return passed / work * (sum(self.work.values()) - work)
