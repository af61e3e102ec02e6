"""Detects that the disk of a backup folder is not mounted, so that no backup lands on the system disk."""

import os
from contextlib import suppress
from pathlib import Path

from aggregator.store.backup_layout import list_backups
from aggregator.store.backup_target import FolderTarget, TargetError
from datavector.errors import UsageError
from datavector.utils.paths import exists

FSTAB = Path("/etc/fstab")
_REMEDY = "mount its disk, or choose another target; `datavector backup --new-target` uses the folder as it is"


def require_mounted(folder: FolderTarget, last_mount_point: str | None) -> None:
    """Raise an error if a folder's disk seems not to be mounted.

    Args:
        last_mount_point: The folder's mount point when the store was last backed up to it. "" if that was not
            recorded, and None if the store was never backed up to it.
    """
    with suppress(OSError):
        os.listdir(folder.path)  # noqa: PTH208  triggers an automounter
    mount_point = folder.mount_point()
    for expected in _fstab_mount_points():
        # If `expected` were mounted, the folder's mount point would be at or below it, not above it.
        if folder.path.is_relative_to(expected) and mount_point in expected.parents:
            raise TargetError(f"{folder.name} is on {expected}, which {FSTAB} lists but is not mounted", remedy=_REMEDY)
    if last_mount_point is None:
        return
    # An empty folder that is itself a mount point is a new disk or volume, which is fine.
    if mount_point != folder.path and not (exists(folder.path) and list_backups(folder)):
        state = "is empty" if exists(folder.path) else "is gone"
        raise UsageError(f"{folder.name} {state}, but had backups", remedy=_REMEDY)
    if last_mount_point and mount_point in Path(last_mount_point).parents:
        raise UsageError(f"{folder.name} was on {last_mount_point}, which is not mounted now", remedy=_REMEDY)


def _fstab_mount_points() -> list[Path]:
    """Return the mount points in /etc/fstab, without bind mounts, which `os.path.ismount` may not recognise."""
    try:
        entries = [line.split() for line in FSTAB.read_text(encoding="utf-8", errors="replace").splitlines()]
    except OSError:
        return []
    mount_points = []
    for fields in entries:  # device, mount point, file system type, options
        if len(fields) < 3 or fields[0].startswith("#"):
            continue
        mount_point = fields[1].replace("\\040", " ")  # fstab's escape for a space
        options = fields[3] if len(fields) > 3 else ""
        if mount_point.startswith("/") and "bind" not in options:
            mount_points.append(Path(mount_point).resolve())
    return mount_points
