"""Notices that the host has replaced a folder or file that is mounted into the agent's container.

A bind mount holds what had the name when the container started, so the agent would go on reading the old export, and
miss its objections. Linux shows the source's present name in /proc/self/mountinfo; see proc_pid_mountinfo(5).
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from agent.consent.errors import StaleMount
from agent.settings import Data

MOUNTINFO = Path("/proc/self/mountinfo")
CONTAINER_VARIABLE = "DATAVECTOR_IN_CONTAINER"  # set by Dockerfile.agent
DELETED_SUFFIX = b"//deleted"

_first_sources: dict[tuple[bytes, bytes, Path], bytes] = {}  # by mount ID, device and mount point


def restart_renews_mounts() -> bool:
    return os.environ.get(CONTAINER_VARIABLE) == "1"


def remember_mounts() -> None:
    """Note the mounts' sources. A process should do so at once: it cannot tell that one was renamed before."""
    find_replaced_mounts()


def find_replaced_mounts() -> dict[Path, bool]:
    """Return for each mount point whether its source is deleted, or was renamed since this process first asked."""
    try:
        lines = MOUNTINFO.read_bytes().splitlines()
    except OSError:  # not Linux
        return {}
    is_replaced = {}
    for line in lines:  # a later mount hides an earlier one at the same point
        number, _, device, source, escaped_point, *_ = line.split(b" ")
        point = Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), escaped_point)))
        first_source = _first_sources.setdefault((number, device, point), source)
        is_replaced[point] = source != first_source or source.endswith(DELETED_SUFFIX)
    return is_replaced


def require_current_mounts(data: Data) -> None:
    """Raise StaleMount if the mount that holds the manifest or the images, or one among them, was replaced."""
    mounts = find_replaced_mounts()
    if not any(mounts.values()):
        return
    for path in (data.path.resolve(), data.folder.resolve()):
        holder = next((folder for folder in (path, *path.parents) if folder in mounts), None)
        for point, is_replaced in mounts.items():
            if is_replaced and (point == holder or point.is_relative_to(path)):
                raise StaleMount(
                    f"{point} shows old data, because the host has replaced what is mounted there",
                    remedy="restart the container, or mount it again; to avoid this, mount a folder that is never "
                    "replaced, and name the export in data.path",
                )
