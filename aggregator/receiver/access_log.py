"""The log of calls, and the times at which hospitals last called.

The log has a line for each upload, visit, model fetched, withdrawal and refusal:

    hospital=north method=Upload vector=north-512964ed39 base=sha256:... bytes=21004288 outcome=done seconds=3.2

No hospital can fill the log. In each minute, a certificate gets at most LINES_PER_MINUTE lines for calls that failed,
and as many for the others. The last line says that more are left out.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from datavector.errors import DataVectorError, DiskFull, NotReady
from datavector.utils.log import LogFields, printable

log = logging.getLogger(__name__)

LINES_PER_MINUTE = 60  # of one certificate
LONGEST = 500  # characters of a fact
RESOLUTION_SECONDS = 60.0  # between two notes that a hospital was seen


@dataclass(eq=False)
class Contact:
    """A call, as the log shows it.

    Attributes:
        caller: role and name, such as {"hospital": "north"} or {"reader": NAME}. The name is empty for a caller from
            outside this collaboration.
        facts: the subject of the call. A call that ends well without facts, such as a look for news, has no line.
        bytes: bytes that the caller sent or took.
    """

    method: str
    certificate: bytes
    caller: dict[str, str] = field(default_factory=lambda: {"hospital": ""})
    facts: dict[str, object] = field(default_factory=dict)
    bytes: int = 0
    began: float = field(default_factory=time.monotonic)


class ContactLog:
    """Writes a line for each call, within the limit of its certificate."""

    def __init__(self) -> None:
        self._lines: Counter[tuple[bytes, bool]] = Counter()  # in this minute; refusals crowd out nothing else

    def begin_minute(self) -> None:
        self._lines.clear()

    def ended(self, contact: Contact, outcome: str = "done") -> None:
        """Logs a call that ended without an error, if it has facts."""
        if contact.facts:
            self._write(contact, outcome)

    def refused(self, contact: Contact, error: Exception) -> None:
        """Logs a call that ended with an error. Any error but a DataVectorError comes with its traceback.

        A look for a release that is not there yet has no line: who waits for one looks every few seconds.
        """
        if contact.method == "DescribeRelease" and isinstance(error, NotReady):
            return
        self._write(contact, type(error).__name__, error)

    def _write(self, contact: Contact, outcome: str, error: Exception | None = None) -> None:
        key = contact.certificate, error is not None
        self._lines[key] += 1
        if self._lines[key] > LINES_PER_MINUTE:
            return
        facts = {**contact.caller, "method": contact.method, **contact.facts, "bytes": contact.bytes}
        facts |= {"outcome": outcome, "seconds": round(time.monotonic() - contact.began, 3)}
        if error:
            facts["error"] = error
        if self._lines[key] == LINES_PER_MINUTE:
            facts["more"] = "left out for up to a minute"
        unforeseen = error if not isinstance(error, DataVectorError) else None
        level = logging.ERROR if unforeseen or isinstance(error, DiskFull) else logging.INFO
        log.log(level, LogFields({name: _short(value) for name, value in facts.items()}), exc_info=unforeseen)


def _short(value: object) -> object:
    """A fact as the log shows it: a number as it is, a list with commas, all else as one line of text."""
    if isinstance(value, int | float):
        return value
    return printable((",".join(value) if isinstance(value, list) else str(value))[:LONGEST])


class LastSeen:
    """The time of each hospital's last call, to the minute. The store keeps these times, so they outlast a restart.

    Attributes:
        times: Unix times by hospital.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        times = {path.name: path.stat().st_mtime for path in folder.glob("*")}
        self.times = {name: time for name, time in times.items() if time}

    def forget(self, hospitals: Iterable[str]) -> None:
        """Forgets the last calls of denied hospitals, for which nobody waits. Their names stay known."""
        for hospital in self.times.keys() & set(hospitals):
            del self.times[hospital]
            with contextlib.suppress(FileNotFoundError):
                os.utime(self._folder / hospital, (0, 0))

    def note(self, hospital: str) -> None:
        now = time.time()
        if 0 <= now - self.times.get(hospital, 0) < RESOLUTION_SECONDS:
            return
        self.times[hospital] = now
        with contextlib.suppress(OSError):  # a full disk is no reason to refuse a withdrawal
            (self._folder / hospital).touch()
