"""Checks of stored timestamps that tolerate a wrong clock."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

DAY = timedelta(days=1)


def is_within_last_day(time: datetime) -> bool:
    """Return whether `time` is within the last 24 hours. A future time, from a wrong clock, gives False."""
    return timedelta() <= datetime.now(UTC) - time < DAY
