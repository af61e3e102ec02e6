"""Room for what must be taken while the disk is full: withdrawals and denials.

A file of no meaning is kept in the store, and removed when such a write finds no space.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from datavector.errors import DiskFull
from datavector.utils.fs import atomic_write, disk_full_at

RESERVE = "reserve"
SIZE = 1 << 20  # bytes

Result = TypeVar("Result")


def keep_reserve(store: Path) -> None:
    """Makes the reserve if it is not there, and there is room for it."""
    if not (store / RESERVE).exists():
        with contextlib.suppress(DiskFull), atomic_write(store / RESERVE, mode=0o600) as file:
            file.write(os.urandom(SIZE))  # some disks keep no room for zeros


def use_reserve(store: Path) -> None:
    """Removes the reserve if the disk has less room left than it takes, so that a site can start."""
    if shutil.disk_usage(store).free < SIZE:
        (store / RESERVE).unlink(missing_ok=True)


def with_reserve(store: Path, write: Callable[[], Result]) -> Result:
    """Returns what `write` returns. If no space is left, it removes the reserve and calls `write` again."""
    try:
        with disk_full_at(store):
            return write()
    except DiskFull:
        (store / RESERVE).unlink(missing_ok=True)
        return write()
