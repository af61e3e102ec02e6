"""When a running agent looks for new images."""

from __future__ import annotations

from dataclasses import dataclass

from agent.transport.withdrawal_replay import DAY
from datavector.wire.v1.exchange_pb2 import NextUpdate


@dataclass
class ImageWatch:
    """Decides when the images are read again: once for each update, and daily while the aggregator would take them.

    Attributes:
        is_enabled: the setting `data.watch`. A policy's minimum interval has the same effect.
        update: as the aggregator has last described it.
        read_at: when the images were last read, in seconds.
        has_waiting_images: whether that left new ones out. They are trained on even if the agent does not watch.
        is_scan_unfinished: whether the last attempt has failed. It is repeated even while new images must wait.
    """

    is_enabled: bool
    update: NextUpdate
    read_at: float
    has_waiting_images: bool = False
    is_scan_unfinished: bool = False

    def __post_init__(self) -> None:
        self._read_for = 0 if self.has_waiting_images else self.update.number

    @property
    def read_for(self) -> int | None:
        """The update for which all images are sent, or 0; None if the agent will not look for more."""
        return self._read_for if self.is_enabled or self.update.is_paced or self.has_waiting_images else None

    def observe(self, update: NextUpdate) -> None:
        self.update = update
        if update.new_images_wait:
            self._read_for = 0

    def is_due(self, now: float) -> bool:
        if self.is_scan_unfinished:
            return True
        if self.read_for is None or self.update.new_images_wait:
            return False
        return self.read_for != self.update.number or now >= self.read_at + DAY

    def record_scan(self, now: float) -> None:
        self.read_at = now
        self._read_for = self.update.number
        self.has_waiting_images = False
