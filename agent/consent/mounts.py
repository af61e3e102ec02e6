"""Detects that the host has replaced a folder or file that is mounted into the agent's container.

A bind mount follows the folder, not its name. Suppose the hospital renames the mounted folder, and exports new data
under the old name. The agent would go on reading the old data, and miss patients who have objected since. Linux shows
the current host path of each mount in /proc/self/mountinfo, so a rename or deletion can be seen there; see
proc_pid_mountinfo(5).
"""

import logging
import os
import re
from pathlib import Path
from typing import NamedTuple

from agent.consent.errors import StaleMount
from agent.settings import Data

logger = logging.getLogger(__name__)

MOUNTINFO = Path("/proc/self/mountinfo")
CONTAINER_VARIABLE = "DATAVECTOR_IN_CONTAINER"  # Dockerfile.agent sets this variable to 1
# Matches the host path of a mount if the host has deleted that folder or file. Linux then appends "//deleted" to the
# path. NFS instead renames the file to ".nfs" plus a number.
DELETED = re.compile(rb"(//deleted|/\.nfs[0-9a-f]{24})$")
NFS_TYPES = (b"nfs", b"nfs4")
NETWORK_TYPES = (*NFS_TYPES, b"cifs", b"smb3", b"ceph", b"lustre", b"fuse.glusterfs", b"fuse.sshfs")

# The host path that each mount had when this process first saw it. The key is (mount ID, device, mount point).
_first_sources: dict[tuple[bytes, bytes, Path], bytes] = {}


class Mount(NamedTuple):
    """One line of /proc/self/mountinfo. `source` is the current host path of the mounted folder or file."""

    number: bytes
    device: bytes
    file_system: bytes
    source: bytes


def restart_renews_mounts() -> bool:
    """Whether a restart would mount the hospital's data afresh. That is so if the agent runs in its container."""
    return os.environ.get(CONTAINER_VARIABLE) == "1"


def remember_mounts() -> None:
    """Remember the host path of each mount, so that `find_replaced_mounts` can later detect a rename.

    Call this at start-up, because earlier renames cannot be detected.
    """
    find_replaced_mounts()


def find_replaced_mounts() -> dict[Path, bool]:
    """Return, for each mount point, whether the host has deleted or renamed the mounted folder or file.

    A rename is detected only if it happened after this process first called this function.
    """
    is_replaced = {}
    for point, mount in _read_mounts().items():
        first_source = _first_sources.setdefault((mount.number, mount.device, point), mount.source)
        is_replaced[point] = mount.source != first_source or bool(DELETED.search(mount.source))
    return is_replaced


def _read_mounts() -> dict[Path, Mount]:
    try:
        lines = MOUNTINFO.read_bytes().splitlines()
    except OSError:  # only Linux has this file
        return {}
    mounts = {}
    for line in lines:  # if two mounts have the same mount point, the later line is the visible one
        number, _, device, root, escaped_point, *_ = line.split(b" ")
        file_system, remote_path, *_ = line.partition(b" - ")[2].split(b" ")
        point = Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), escaped_point)))
        # For NFS, mountinfo's root field is always "/", and the path is in the remote path field.
        source = remote_path if file_system in NFS_TYPES else root
        mounts[point] = Mount(number, device, file_system, source)
    return mounts


def warn_of_network_mount(data: Data) -> None:
    """Warn if a network share is mounted exactly at `data.path`, or at its folder if `data.path` is a file.

    The agent cannot detect that the hospital has replaced the mounted folder or file on the file server, and would go
    on reading the old data.
    """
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
    """Raise StaleMount if the host has deleted or renamed a mounted folder or file that holds the hospital's data.

    Check the mounts that contain `data.path` and `data.folder`, and any mounts below those paths.
    """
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
