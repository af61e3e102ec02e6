"""One API server for all workers of a run: namespaces keep their tests apart."""

import fcntl
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from datavector.utils.fs import locked
from devcluster.choice import ClusterChoice, e2e_choice
from devcluster.client import Cluster
from devcluster.kind import temporary_kind_cluster
from devcluster.local.control_plane import ControlPlane
from devcluster.programs import install


@contextmanager
def shared_cluster(shared_folder: Path, worker_folder: Path) -> Iterator[Cluster]:
    """Yield the shared cluster. The first worker starts it, and stops it once the others have finished.

    Args:
        shared_folder: The same folder for all workers.
        worker_folder: A folder for this worker alone.
    """
    is_kind = e2e_choice() is ClusterChoice.KIND
    folder = shared_folder / "control-plane"
    started = shared_folder / "started"
    with (shared_folder / "users").open("w") as users, ExitStack() as cleanup:
        fcntl.flock(users, fcntl.LOCK_SH)
        with locked(shared_folder / "start.lock"):
            if not started.exists():
                cleanup.enter_context(_kind(folder) if is_kind else closing(ControlPlane(folder, programs=install())))
                started.touch()
                cleanup.callback(started.unlink)
                cleanup.callback(fcntl.flock, users, fcntl.LOCK_EX)
        kubectl = "kubectl" if is_kind else str(install() / "kubectl")
        cluster = Cluster(folder / "kubeconfig", worker_folder, kubectl=kubectl)
        cluster.runs_pods = is_kind
        yield cluster


@contextmanager
def _kind(folder: Path) -> Iterator[None]:
    folder.mkdir(exist_ok=True)
    with temporary_kind_cluster("datavector-api", folder) as cluster:
        cluster.kubectl("cordon", "--selector=kubernetes.io/hostname")  # or it would try to pull the made-up images
        yield
