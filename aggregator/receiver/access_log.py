"""The access log, and the time of each hospital's last call.

The log has one line per upload, submitted evaluation, model download, withdrawal of consent and rejected call:

    hospital=north method=Upload vector=north-512964ed39 base=sha256:... bytes=21004288 outcome=done seconds=3.2

The field names are a released interface. The log is rate-limited, so that no caller can flood it: per minute, a
certificate gets at most MAX_LINES_PER_MINUTE lines for failed calls, and as many for other calls. The last of these
lines has the field `more`, which says that further lines are suppressed.
"""

import contextlib
import logging
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from datavector.errors import DataVectorError, DiskFull, NotReady
from datavector.status.last_contacts import mark_denied, read_last_contacts, record_contact
from datavector.utils.log import ACCESS_LOGGER, LogFields, printable

logger = logging.getLogger(ACCESS_LOGGER)

MAX_LINES_PER_MINUTE = 60
MAX_FIELD_CHARS = 500
LAST_SEEN_RESOLUTION_SECONDS = 60.0


@dataclass(eq=False)
class AccessLogEntry:
    """What the access log records of one call.

    Attributes:
        certificate: The caller's certificate, as PEM.
        caller: Role and name, such as {"hospital": "north"} or {"reader": "serving"}. The name is empty for a caller
            from another trust domain.
        fields: Details that the handler adds. A successful call without any, such as a poll, is not logged.
        transferred_bytes: Total size of the messages in both directions.
        started_at: Monotonic time, in seconds.
    """

    method: str
    certificate: bytes
    caller: dict[str, str] = field(default_factory=lambda: {"hospital": ""})
    fields: dict[str, object] = field(default_factory=dict)
    transferred_bytes: int = 0
    started_at: float = field(default_factory=time.monotonic)


class AccessLog:
    """Writes one line per call, within the rate limit of the caller's certificate."""

    def __init__(self) -> None:
        # Lines in this minute, by certificate and whether the call failed: failures cannot crowd out other lines.
        self._line_counts: Counter[tuple[bytes, bool]] = Counter()

    def reset_rate_limit(self) -> None:
        """Start a new minute."""
        self._line_counts.clear()

    def log_end(self, entry: AccessLogEntry, outcome: str = "done") -> None:
        """Log a call that ended without an error, if its handler added fields."""
        if entry.fields:
            self._write(entry, outcome)

    def log_error(self, entry: AccessLogEntry, error: Exception) -> None:
        """Log a failed call, with a traceback unless the error is a DataVectorError.

        A request for a release that does not exist yet is not logged, because waiting clients poll every few seconds.
        """
        if entry.method == "DescribeRelease" and isinstance(error, NotReady):
            return
        self._write(entry, type(error).__name__, error)

    def _write(self, entry: AccessLogEntry, outcome: str, error: Exception | None = None) -> None:
        key = (entry.certificate, error is not None)
        self._line_counts[key] += 1
        if self._line_counts[key] > MAX_LINES_PER_MINUTE:
            return
        fields = {
            **entry.caller,
            "method": entry.method,
            **entry.fields,
            "bytes": entry.transferred_bytes,
            "outcome": outcome,
            "seconds": round(time.monotonic() - entry.started_at, 3),
        }
        if error:
            fields["error"] = error
        if self._line_counts[key] == MAX_LINES_PER_MINUTE:
            fields["more"] = "suppressed for up to a minute"
        unexpected_error = None if isinstance(error, DataVectorError) else error
        level = logging.ERROR if unexpected_error or isinstance(error, DiskFull) else logging.INFO
        line = LogFields({name: _format_value(value) for name, value in fields.items()})
        logger.log(level, line, exc_info=unexpected_error)


def _format_value(value: object) -> object:
    """Keep a number. Turn anything else into one truncated line of text, joining a list with commas."""
    if isinstance(value, int | float):
        return value
    text = ",".join(value) if isinstance(value, list) else str(value)
    return printable(text[:MAX_FIELD_CHARS])


class LastSeen:
    """The time of each hospital's last call, to the minute.

    The times survive a restart in `folder`.

    Attributes:
        times: Unix time by hospital.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.times = read_last_contacts(folder)

    def forget(self, hospitals: Iterable[str]) -> None:
        """Drop the times of denied hospitals, whose silence is expected. Their files stay."""
        for hospital in self.times.keys() & set(hospitals):
            del self.times[hospital]
            with contextlib.suppress(OSError):
                mark_denied(self._folder / hospital)

    def record_call(self, hospital: str) -> None:
        """Record that a hospital is calling now."""
        now = time.time()
        if 0 <= now - self.times.get(hospital, 0) < LAST_SEEN_RESOLUTION_SECONDS:
            return
        self.times[hospital] = now
        with contextlib.suppress(OSError):  # a full disk must not block a withdrawal
            record_contact(self._folder / hospital)
