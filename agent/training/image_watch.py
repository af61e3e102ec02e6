"""Decides when a running agent reads the hospital's data again, to look for new images."""

from dataclasses import dataclass

from agent.transport.withdrawal_replay import DAY
from datavector.wire.v1.exchange_pb2 import NextUpdate


@dataclass
class ImageWatch:
    """Decides when the agent scans the hospital's data for new images.

    The agent scans once per update, and then daily for as long as the aggregator accepts new images.

    Attributes:
        is_enabled: the setting `data.watch`. Even if it is off, the agent scans while `has_waiting_images` is set, or
            if the aggregator keeps a minimum interval between updates (`update.is_paced`).
        update: the latest update's number, and whether the aggregator accepts new images now.
        read_at: the `monotonic()` value when the images were last read.
        has_waiting_images: whether the agent found new images at `read_at`, but had to leave them for a later training.
        is_scan_unfinished: whether the last scan failed, and so must be repeated.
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
        """The number of the update in which the agent last looked for images.

        The value is 0 if the agent has yet to look for new images, and None if it does not look for them at all.
        """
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
