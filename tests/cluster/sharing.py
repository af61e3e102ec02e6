"""One control plane for all workers of a run: namespaces keep their tests apart."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from datavector.utils.fs import locked
from devcluster.client import Cluster
from devcluster.local.control_plane import ControlPlane


@contextmanager
def shared_control_plane(shared_folder: Path, worker_folder: Path, *, programs: Path) -> Iterator[Cluster]:
    """Yield the shared control plane. The first worker starts it, and stops it once the others have finished.

    Args:
        shared_folder: The same folder for all workers.
        worker_folder: A folder for this worker alone.
        programs: See `ControlPlane`.
    """
    started = shared_folder / "started"
    with (shared_folder / "users").open("w") as users:
        fcntl.flock(users, fcntl.LOCK_SH)
        with locked(shared_folder / "start.lock"):
            plane = None if started.exists() else ControlPlane(shared_folder / "control-plane", programs=programs)
            started.touch()
        if plane is None:
            kubeconfig = shared_folder / "control-plane" / "kubeconfig"
            cluster = Cluster(kubeconfig, worker_folder, kubectl=str(programs / "kubectl"))
            cluster.runs_pods = False
            yield cluster
            return
        try:
            yield plane
        finally:
            fcntl.flock(users, fcntl.LOCK_EX)
            started.unlink()
            plane.close()
