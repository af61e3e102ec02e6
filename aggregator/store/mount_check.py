"""Detects that the disk of a backup folder is not mounted, so that no copy lands on the system disk."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from aggregator.store.backup_layout import copy_names
from aggregator.store.backup_target import Folder, TargetError
from datavector.errors import UsageError

FSTAB = Path("/etc/fstab")
_REMEDY = "mount its disk, or name another place; `datavector backup --new-target` uses the folder as it is"


def require_mounted(folder: Folder, last_mount_point: str | None) -> None:
    """Raise an error if a folder's disk seems not to be mounted.

    Args:
        last_mount_point: the folder's mount point at the store's last backup into it; "" if that was not recorded,
            None if there was no such backup.
    """
    with suppress(OSError):
        os.listdir(folder.path)  # noqa: PTH208  an automounter mounts the disk now
    mount_point = folder.mount_point()
    for expected in _fstab_mount_points():
        if folder.path.is_relative_to(expected) and mount_point in expected.parents:
            raise TargetError(f"{folder.name} is on {expected}, which {FSTAB} lists but is not mounted", remedy=_REMEDY)
    if last_mount_point is None:
        return
    # A mounted disk without copies is a new disk or volume.
    if mount_point != folder.path and not (folder.path.exists() and copy_names(folder)):
        state = "is empty" if folder.path.exists() else "is gone"
        raise UsageError(f"{folder.name} {state}, where copies were", remedy=_REMEDY)
    if last_mount_point and mount_point in Path(last_mount_point).parents:
        raise UsageError(f"{folder.name} was on {last_mount_point}, which is not mounted now", remedy=_REMEDY)


def _fstab_mount_points() -> list[Path]:
    """The mount points in /etc/fstab, without bind mounts, which `os.path.ismount` may not recognise."""
    try:
        entries = [line.split() for line in FSTAB.read_text(encoding="utf-8", errors="replace").splitlines()]
    except OSError:
        return []
    entries = [fields for fields in entries if len(fields) >= 3 and not fields[0].startswith("#")]
    disks = [fields for fields in entries if "bind" not in "".join(fields[3:4])]
    return [Path(fields[1].replace("\\040", " ")).resolve() for fields in disks if fields[1].startswith("/")]
