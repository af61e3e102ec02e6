"""The state of a store after a restore, when it may lack the withdrawals that came after the last backup.

    restored                  an empty file; while it exists, no model is served, handed out or made
    unconfirmed/<hospital>    an empty file for each hospital whose agent has not connected since

`datavector restore` creates `restored`, and so does a person who restores by hand. The receiver lists the hospitals,
and ends the hold once it has listened for `HEARING`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

from aggregator.store.files import RESTORED, UNCONFIRMED, Store

log = logging.getLogger(__name__)

HEARING = timedelta(minutes=3)  # an agent that stands by asks once a minute, and tries again after another one
POLL_SECONDS = 2


@dataclass(frozen=True)
class RestoreState:
    """What is left to do after a restore.

    Attributes:
        on_hold: true while hospitals get time to repeat their withdrawals.
        unconfirmed: the hospitals whose agents have not connected since the restore.
    """

    on_hold: bool = False
    unconfirmed: frozenset[str] = frozenset()

    @classmethod
    def read(cls, store: Store) -> RestoreState:
        return cls(store.is_on_hold(), frozenset(path.name for path in (store.root / UNCONFIRMED).glob("*")))


class RestoreHold:
    """The receiver's part after a restore.

    Args:
        wake: called when the hold has ended, or a hospital has connected.
    """

    def __init__(self, store: Store, wake: Callable[[], None]) -> None:
        self._store = store
        self._wake = wake
        self._listed = False

    def confirm(self, hospital: str, written_at: int | None) -> None:
        """Note that a hospital's agent has connected, and so repeats any withdrawal that the store lacks.

        Args:
            written_at: the Unix time of a call in a letter. One from before the hospital was listed confirms nothing,
                since a withdrawal may have followed it.
        """
        with suppress(OSError):  # usually there is no such file
            self._list_hospitals()
            marker = self._store.root / UNCONFIRMED / hospital
            if written_at is None or written_at > marker.stat().st_mtime:
                marker.unlink()
                self._wake()

    async def watch(self) -> None:
        """End each hold after `HEARING`. Time during which the receiver does not listen does not count."""
        while True:
            try:
                if self._store.is_on_hold():
                    self._list_hospitals()
                    log.warning("the store was restored: serving waits %d s for withdrawals", HEARING.total_seconds())
                    await asyncio.sleep(HEARING.total_seconds())
                    (self._store.root / RESTORED).unlink(missing_ok=True)
                    self._listed = False
                    self._wake()
            except OSError as error:
                log.error("the hold after the restore cannot end yet: %s", error)
            await asyncio.sleep(POLL_SECONDS)

    def _list_hospitals(self) -> None:
        if self._listed or not self._store.is_on_hold():
            return
        folder = self._store.root / UNCONFIRMED
        folder.mkdir(0o700, exist_ok=True)
        for hospital in self._store.hospitals():
            (folder / hospital).touch()
        self._listed = True
