"""Repeats earlier withdrawals: an aggregation site that was restored from a copy may not know them."""

from __future__ import annotations

import time

from agent.transport.client import Client
from datavector.errors import Refused

MINUTE, HOUR, DAY = 60.0, 3600.0, 86_400.0


class Reminder:
    """Repeats this hospital's withdrawals once a day, and a minute after a try that failed.

    If the site refuses them, as one does that is too old to be told again, the next try is an hour later.

    Args:
        due: time (`time.monotonic`) of the first repetition.
    """

    def __init__(self, due: float = 0) -> None:
        self._due = due
        self._quiet_until, self._pause = 0.0, MINUTE

    def remind(self, client: Client) -> bool:
        """Repeats the withdrawals, if that is due. Returns True if the site has confirmed any."""
        if time.monotonic() < self._due:
            return False
        self._due = time.monotonic() + MINUTE
        try:
            confirmed = client.withdraw_again()
        except Refused:
            self._due = time.monotonic() + HOUR
            raise
        self._due = time.monotonic() + DAY
        return confirmed

    def hurry(self) -> None:
        """Makes the next `remind` repeat them."""
        self._due = 0

    def compare(self, *, lacking: bool) -> None:
        """Takes note of whether the site lacks a withdrawal. Then the next `remind` repeats them.

        A site that goes on lacking one hears them less and less often, down to once an hour.
        """
        if not lacking:
            self._quiet_until, self._pause = 0.0, MINUTE
        elif time.monotonic() >= self._quiet_until:
            self._quiet_until, self._pause = time.monotonic() + self._pause, min(2 * self._pause, HOUR)
            self.hurry()
