"""Reserved disk space for the writes that must succeed on a full disk: withdrawals and denials.

A store or a state folder holds a ballast file, which is deleted when such a write runs out of space.
"""

import contextlib
import logging
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from datavector.errors import DiskFull
from datavector.utils.fs import atomic_write, translate_disk_full
from datavector.utils.paths import exists

logger = logging.getLogger(__name__)

RESERVE_FILE = "reserve"
RESERVE_BYTES = 1 << 20


def ensure_reserve(folder: Path, size: int = RESERVE_BYTES) -> None:
    """Create the ballast file if it is missing or smaller, and there is space for it."""
    path = folder / RESERVE_FILE
    if not exists(path) or path.stat().st_size < size:
        with contextlib.suppress(DiskFull), atomic_write(path, mode=0o600) as file:
            file.write(os.urandom(size))  # some file systems allocate no space for zeros


def release_reserve_if_full(folder: Path) -> None:
    """Delete the ballast file if less than its size is free, so that its owner can start."""
    if shutil.disk_usage(folder).free < RESERVE_BYTES:
        (folder / RESERVE_FILE).unlink(missing_ok=True)


def with_reserve[Result](folder: Path, write: Callable[[], Result]) -> Result:
    """Call `write` and return its result. If the disk is full, delete the ballast file and retry once."""
    try:
        with translate_disk_full(folder):
            return write()
    except DiskFull:
        logger.debug("the disk of %s is full; releasing the reserved space", folder)
        (folder / RESERVE_FILE).unlink(missing_ok=True)
        return write()
