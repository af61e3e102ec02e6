"""The clock of the agent's and the aggregator's timing rules. A simulation replaces it, with `use_clock`."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta

DAY = timedelta(days=1)

_virtual_clock: ContextVar[Callable[[], datetime] | None] = ContextVar("virtual_clock", default=None)


def utc_now() -> datetime:
    clock = _virtual_clock.get()
    return clock() if clock else datetime.now(UTC)


def monotonic() -> float:
    """Return seconds since an arbitrary start, as `time.monotonic` does."""
    clock = _virtual_clock.get()
    return clock().timestamp() if clock else time.monotonic()


@contextmanager
def use_clock(clock: Callable[[], datetime]) -> Iterator[None]:
    """Read the time from `clock` within the block. Other threads keep theirs."""
    token = _virtual_clock.set(clock)
    try:
        yield
    finally:
        _virtual_clock.reset(token)


def is_within_last_day(moment: datetime) -> bool:
    """Return whether `moment` is within the last 24 hours. A future time, from a wrong clock, gives False."""
    return timedelta() <= utc_now() - moment < DAY
