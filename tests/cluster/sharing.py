"""One control plane for all workers of a run: namespaces keep their tests apart."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from datavector.utils.fs import locked
from tests.cluster.client import Cluster
from tests.cluster.control_plane import ControlPlane


@contextmanager
def shared_control_plane(shared: Path, own: Path, *, programs: Path) -> Iterator[Cluster]:
    """The first process that comes starts the control plane, and ends it when the others have left.

    Args:
        shared: a folder that all processes name.
        own: a folder of this process.
        programs: see ControlPlane.
    """
    started = shared / "started"
    with (shared / "users").open("w") as users:
        fcntl.flock(users, fcntl.LOCK_SH)
        with locked(shared / "start.lock"):
            plane = None if started.exists() else ControlPlane(shared / "control-plane", programs=programs)
            started.touch()
        if plane is None:
            kubeconfig = shared / "control-plane" / "kubeconfig"
            cluster = Cluster(kubeconfig, own, kubectl=str(programs / "kubectl"))
            cluster.runs_pods = False
            yield cluster
            return
        try:
            yield plane
        finally:
            fcntl.flock(users, fcntl.LOCK_EX)
            started.unlink()
            plane.close()
