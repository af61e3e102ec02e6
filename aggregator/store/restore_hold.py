"""The *hold*: a pause in serving and merging after the store is restored from a backup.

The backup lacks any later withdrawal. Hospitals' agents resend their withdrawals when they connect, and the hold gives
them time to do so.

    restored                  an empty file; during the hold, no model is served, downloaded or built
    unconfirmed/<hospital>    an empty file for each hospital whose agent has not connected since the restore

`datavector restore` creates `restored`; after a manual restore, the administrator does. The receiver fills
`unconfirmed/`, and ends the hold after it has accepted calls for `HOLD_DURATION`.

A denied hospital cannot connect, and a withdrawal on its behalf begins with a denial. The hold therefore lasts while
such a hospital is unconfirmed and has vectors in the store.

Tests: tests/aggregator/embedded/test_restore.py.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

from aggregator.store.deny_list import DENIALS_FOLDER
from aggregator.store.files import RESTORED_MARKER, UNCONFIRMED_FOLDER, Store

logger = logging.getLogger(__name__)

HOLD_DURATION = timedelta(minutes=3)  # an idle agent polls once a minute, and retries after another minute
POLL_SECONDS = 2


@dataclass(frozen=True)
class RestoreState:
    """What is outstanding after a restore.

    Attributes:
        on_hold: True while hospitals get time to repeat their withdrawals, and while there are `denied` ones.
        unconfirmed: The hospitals whose agents have not connected since the restore.
        denied: Those of them that have vectors, and were on the deny list at the restore.
    """

    on_hold: bool = False
    unconfirmed: frozenset[str] = frozenset()
    denied: frozenset[str] = frozenset()

    @classmethod
    def read(cls, store: Store) -> RestoreState:
        is_just_restored = store.is_on_hold()
        unconfirmed = frozenset(path.name for path in (store.root / UNCONFIRMED_FOLDER).glob("*"))
        denied = frozenset(hospital for hospital in unconfirmed if _may_have_lost_withdrawal(store, hospital))
        return cls(is_just_restored or bool(denied), unconfirmed, denied)


def _may_have_lost_withdrawal(store: Store, hospital: str) -> bool:
    """Whether an unconfirmed hospital has vectors and was denied by the end of the hold. A later denial starts none."""
    with suppress(FileNotFoundError):
        denied_at = (store.root / DENIALS_FOLDER / hospital).stat().st_mtime
        restored_at = (store.root / UNCONFIRMED_FOLDER / hospital).stat().st_mtime
        has_vectors = any((store.root / "blobs" / hospital).iterdir())
        return has_vectors and denied_at <= restored_at + HOLD_DURATION.total_seconds()
    return False


class RestoreHold:
    """The receiver's side of the hold: tracks which hospitals have connected, and ends the hold.

    Args:
        wake: Wakes the reconciler. Called when the hold ends, and when an unconfirmed hospital connects.
    """

    def __init__(self, store: Store, wake: Callable[[], None]) -> None:
        self._store = store
        self._wake = wake
        self._has_marked_hospitals = False

    def confirm(self, hospital: str, written_at: int | None) -> None:
        """Record that a hospital's agent has connected, and thus repeats any withdrawal that the store lacks.

        Args:
            written_at: The Unix time of a call in an offline bundle, or None for a live call. A call written before
                the hold began confirms nothing, since a withdrawal may have followed it.
        """
        with suppress(OSError):  # usually there is no marker
            self._mark_hospitals_unconfirmed()
            marker = self._store.root / UNCONFIRMED_FOLDER / hospital
            if written_at is None or written_at > marker.stat().st_mtime:
                marker.unlink()
                logger.debug("%s has connected since the restore", hospital)
                self._wake()

    async def watch(self) -> None:
        """End each hold after `HOLD_DURATION` of listening. Runs until cancelled."""
        while True:
            try:
                if self._store.is_on_hold():
                    self._mark_hospitals_unconfirmed()
                    seconds = HOLD_DURATION.total_seconds()
                    logger.warning("the store was restored: serving waits %d s for withdrawals", seconds)
                    await asyncio.sleep(seconds)
                    (self._store.root / RESTORED_MARKER).unlink(missing_ok=True)
                    self._has_marked_hospitals = False
                    self._wake()
            except OSError as error:
                logger.error("the hold after the restore cannot end yet: %s", error)
            await asyncio.sleep(POLL_SECONDS)

    def _mark_hospitals_unconfirmed(self) -> None:
        """Create a marker for every hospital, once per hold."""
        if self._has_marked_hospitals or not self._store.is_on_hold():
            return
        folder = self._store.root / UNCONFIRMED_FOLDER
        folder.mkdir(0o700, exist_ok=True)
        for hospital in self._store.hospitals():
            (folder / hospital).touch()
        self._has_marked_hospitals = True
