"""Who may use the local node. Test runs take turns, but none waits for the demo cluster, which stays up for long."""

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from datavector.utils.fs import locked
from devcluster.local.node import RUN
from devcluster.programs import NoCluster, cache


@contextmanager
def node_folder(busy_error: Exception | None = None) -> Iterator[Path]:
    """Lock the node, and yield an empty working folder. Without `busy_error`, wait for the lock."""
    folder = cache() / "running"
    with locked(RUN.with_suffix(".lock"), busy_error):  # one for the machine, as the node is
        shutil.rmtree(folder, ignore_errors=True)  # left by a killed run
        folder.mkdir()
        try:
            yield folder
        finally:
            shutil.rmtree(folder)


@contextmanager
def as_demo_owner() -> Iterator[None]:
    """Make this process the one that `demo_owner` returns."""
    # The ID comes first, so that a held lock never has a stale one.
    (cache() / "demo-owner.pid").write_text(str(os.getpid()), encoding="utf-8")
    with locked(cache() / "demo-owner.lock"):
        yield


def demo_owner() -> int | None:
    """Return the ID of the process that owns the demo's node. The lock proves that this process is still running."""
    with (cache() / "demo-owner.lock").open("w", encoding="utf-8") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)  # shared, or two callers could take each other for it
        except BlockingIOError:
            return int((cache() / "demo-owner.pid").read_text(encoding="utf-8"))
    return None


def require_no_demo() -> None:
    if demo_owner():
        raise NoCluster("the demo cluster has this machine's node", remedy="remove it first: make demo-cluster-down")
