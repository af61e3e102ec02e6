"""Notices that the host has replaced a folder or file that is mounted into the agent's container.

A bind mount holds what had the name when the container started, so the agent would go on reading the old export, and
miss its objections. Linux shows the source's present name in /proc/self/mountinfo; see proc_pid_mountinfo(5).
"""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path
from typing import NamedTuple

from agent.consent.errors import StaleMount
from agent.settings import Data

logger = logging.getLogger(__name__)

MOUNTINFO = Path("/proc/self/mountinfo")
CONTAINER_VARIABLE = "DATAVECTOR_IN_CONTAINER"  # set by Dockerfile.agent
DELETED = re.compile(rb"(//deleted|/\.nfs[0-9a-f]{24})$")  # NFS renames a deleted file that is still in use
NFS_TYPES = (b"nfs", b"nfs4")
NETWORK_TYPES = (*NFS_TYPES, b"cifs", b"smb3", b"ceph", b"lustre", b"fuse.glusterfs", b"fuse.sshfs")

_first_sources: dict[tuple[bytes, bytes, Path], bytes] = {}  # by mount ID, device and mount point


class Mount(NamedTuple):
    """A line of mountinfo. `source` is the present name of the mounted folder or file."""

    number: bytes
    device: bytes
    file_system: bytes
    source: bytes


def restart_renews_mounts() -> bool:
    return os.environ.get(CONTAINER_VARIABLE) == "1"


def remember_mounts() -> None:
    """Note the mounts' sources. A process should do so at once: it cannot tell that one was renamed before."""
    find_replaced_mounts()


def find_replaced_mounts() -> dict[Path, bool]:
    """Return for each mount point whether its source is deleted, or was renamed since this process first asked."""
    is_replaced = {}
    for point, mount in _read_mounts().items():
        first_source = _first_sources.setdefault((mount.number, mount.device, point), mount.source)
        is_replaced[point] = mount.source != first_source or bool(DELETED.search(mount.source))
    return is_replaced


def _read_mounts() -> dict[Path, Mount]:
    try:
        lines = MOUNTINFO.read_bytes().splitlines()
    except OSError:  # not Linux
        return {}
    mounts = {}
    for line in lines:  # a later mount hides an earlier one at the same point
        number, _, device, root, escaped_point, *_ = line.split(b" ")
        file_system, remote_path, *_ = line.partition(b" - ")[2].split(b" ")
        point = Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), escaped_point)))
        source = remote_path if file_system in NFS_TYPES else root  # on NFS, the root is always "/"
        mounts[point] = Mount(number, device, file_system, source)
    return mounts


def warn_of_network_mount(data: Data) -> None:
    """Warn if the export itself is mounted from a file server. No client can tell that it is replaced there."""
    path = Path(os.path.realpath(data.path))
    exports = (path, path.parent) if os.path.isfile(path) else (path,)  # noqa: PTH113  never raises
    for point, mount in _read_mounts().items():
        if point in exports and mount.file_system in NETWORK_TYPES:
            logger.warning(
                "%s is itself a network mount: if an export replaces it on the file server, the agent goes on reading "
                "the old one, and misses objections; mount the folder above, and name the export in data.path",
                point,
            )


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
