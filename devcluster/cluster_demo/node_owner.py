"""The background process that owns the demo's local node, provisions its volumes and holds its lock, until SIGTERM."""

import os
import signal
import sys
import time
from contextlib import closing, suppress

from datavector.errors import DataVectorError
from datavector.utils.fs import atomic_write
from datavector_trials.demo.steps import print_text
from devcluster.cluster_demo import workspace
from devcluster.images import BYTECODE, container_mounts
from devcluster.local.control_plane import POLL_SECONDS, ControlPlaneFailed
from devcluster.local.node import Node, remove_leftovers
from devcluster.local.node_lock import as_demo_owner, demo_owner, node_folder
from devcluster.processes import Process
from devcluster.programs import install
from devcluster.setup_commands import SetupFailed

STOP_SECONDS = 120


class NodeBusy(DataVectorError):
    def __init__(self) -> None:
        super().__init__("the end-to-end tests are using this machine's node", remedy="wait until they have ended")


def require_no_tests() -> None:
    """Raise NodeBusy if another process than the demo's holds the node's lock."""
    if not demo_owner():
        with node_folder(NodeBusy()):
            pass


def start() -> None:
    """Start the node, and wait until it is ready. After an error, stop it again."""
    owner = Process([sys.executable, "-m", __name__], workspace.CLUSTER / "node.log")
    try:
        while not workspace.KUBECONFIG.exists():
            if not owner.running:
                raise SetupFailed(f"the node did not start:\n{owner.tail()}")
            time.sleep(POLL_SECONDS)
    except BaseException:
        owner.end(seconds=STOP_SECONDS)
        raise


def stop() -> None:
    """Stop the owner, and remove what a killed one has left. A node of the end-to-end tests is left alone."""
    if pid := demo_owner():
        print_text(f"Stopping the node, which process {pid} owns")
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
        deadline = time.monotonic() + STOP_SECONDS
        while demo_owner():
            if time.monotonic() > deadline:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(POLL_SECONDS)
    if os.geteuid() == 0:
        with suppress(NodeBusy), node_folder(NodeBusy()):
            remove_leftovers()


def _own_node() -> None:
    signal.signal(signal.SIGTERM, _exit_once)
    with as_demo_owner(), node_folder(NodeBusy()) as folder:
        mounts = container_mounts(folder / "bytecode")
        with closing(Node(programs=install(), mounts=mounts, environment=[BYTECODE])) as node:
            with atomic_write(workspace.KUBECONFIG, mode=0o600) as file:
                file.write(node.kubeconfig.read_bytes())
            while True:
                time.sleep(1)  # `signal.pause` would miss a signal that the volumes' thread receives


def _exit_once(_signal: int, _frame: object) -> None:
    signal.signal(signal.SIGTERM, lambda *_: None)  # a second one must not interrupt the clean-up
    sys.exit()


if __name__ == "__main__":
    try:
        _own_node()
    except (DataVectorError, ControlPlaneFailed) as error:
        sys.exit(str(error))
