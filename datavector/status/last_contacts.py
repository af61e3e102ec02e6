"""The folder `seen` of a store: an empty file for each hospital, whose modification time is its last call."""

import os
from pathlib import Path

from datavector.utils.paths import glob


def read_last_contacts(folder: Path) -> dict[str, float]:
    """Return the Unix time of each hospital's last call, except for those that were denied since."""
    files = {path.name: path.stat() for path in glob(folder, "*")}
    return {name: stat.st_mtime for name, stat in files.items() if stat.st_mtime and not stat.st_size}


def record_contact(file: Path) -> None:
    file.write_bytes(b"")
    file.touch()


def mark_denied(file: Path) -> None:
    """Set a file's time to 0. On an SMB share only the mount's user may do that, so content marks it instead."""
    try:
        os.utime(file, (0, 0))
    except PermissionError:
        file.write_bytes(b"denied")
