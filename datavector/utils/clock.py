"""Times that a wrong clock may have written."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

DAY = timedelta(days=1)


def is_of_late(time: datetime) -> bool:
    """True for a time within the last 24 hours. One that is still to come does not count: a wrong clock wrote it."""
    return timedelta() <= datetime.now(UTC) - time < DAY
