"""Replay of earlier withdrawals, which an aggregator loses if it is restored from an older backup."""

import logging
from collections.abc import Callable, Set

from datavector.errors import Refused
from datavector.utils.clock import monotonic
from datavector.wire.v1.exchange_pb2 import WithdrawReply

logger = logging.getLogger(__name__)

MINUTE = 60.0
HOUR = 3600.0
DAY = 86_400.0


class WithdrawalReplay:
    """Schedules the replay of withdrawals: daily, and a minute after a failed attempt.

    If the aggregator rejects the replay, the next attempt is an hour later.

    Args:
        due: time (`monotonic`) of the first replay.

    Attributes:
        is_requested: a restored aggregator has asked for the replay, which is then sent even if it lists nothing.
    """

    def __init__(self, due: float = 0) -> None:
        self._due = due
        self._backoff_until = 0.0
        self._backoff_seconds = MINUTE
        self._erasures: Set[object] = set()
        self.is_requested = False

    def replay_if_due(self, send: Callable[[], WithdrawReply | None]) -> WithdrawReply | None:
        """Call `send` if the replay is due. Return the aggregator's reply, if a call was made."""
        if monotonic() < self._due:
            return None
        self._due = monotonic() + MINUTE
        try:
            reply = send()
        except Refused:
            self._due = monotonic() + HOUR
            raise
        self._due = monotonic() + DAY
        return reply

    def schedule_now(self) -> None:
        """Make the replay due now."""
        self._due = 0

    def schedule_for(self, erasures: Set[object]) -> None:
        """Make the replay due now if one of these unconfirmed erasures is new, or has changed."""
        if erasures - self._erasures:
            self.schedule_now()
        self._erasures = erasures

    def update(self, *, is_missing: bool, is_requested: bool = False) -> None:
        """Record whether the aggregator lacks one of this hospital's withdrawals, or asks for all, even if none.

        If so, the replay becomes due, with exponential backoff of up to an hour. If not, the backoff is reset.
        """
        self.is_requested = is_requested
        if not (is_missing or is_requested):
            self._backoff_until = 0.0
            self._backoff_seconds = MINUTE
        elif monotonic() >= self._backoff_until:
            logger.debug("the aggregator lacks a withdrawal; scheduling a replay")
            self._backoff_until = monotonic() + self._backoff_seconds
            self._backoff_seconds = min(2 * self._backoff_seconds, HOUR)
            self.schedule_now()
