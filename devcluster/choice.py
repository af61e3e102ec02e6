"""Which cluster the tests and the demo use.

`python -m devcluster.choice api` fails unless the tests can have an API server, and `node` unless they can run Pods.
`e2e` does both, and first names every missing program that the tests of `make e2e` start.
"""

import os
import sys
from enum import StrEnum
from pathlib import Path

from datavector.commands.main import exit_on_error
from datavector.errors import UsageError
from devcluster.local.node import PACKAGES, PROGRAMS, require_node
from devcluster.local.node_lock import require_no_demo
from devcluster.prerequisites import require_kind, require_on_path, require_programs
from devcluster.programs import install


class ClusterChoice(StrEnum):
    KIND = "kind"
    HERE = "here"
    KUBECONFIG = "kubeconfig"


def demo_choice() -> ClusterChoice:
    """Return what the variable CLUSTER asks for, by default kind."""
    value = os.environ.get("CLUSTER") or ClusterChoice.KIND
    if value not in (ClusterChoice.KIND, ClusterChoice.HERE):
        raise UsageError(f"CLUSTER is {value!r}", remedy="set it to kind or here")
    return ClusterChoice(value)


def e2e_choice() -> ClusterChoice:
    """Return the same, except that without CLUSTER, a file in KUBECONFIG comes before kind."""
    if not os.environ.get("CLUSTER") and Path(os.environ.get("KUBECONFIG", "")).is_file():
        return ClusterChoice.KUBECONFIG
    return demo_choice()


def require_cluster(*, with_node: bool) -> None:
    """Raise NoCluster unless the tests can have the chosen cluster. With CLUSTER=here, this installs Kubernetes."""
    match e2e_choice():
        case ClusterChoice.KUBECONFIG:
            require_programs("kubectl", "helm")
        case ClusterChoice.KIND:
            require_kind()
        case ClusterChoice.HERE:
            if with_node:
                require_node()
                require_no_demo()
            install()


def require_e2e_programs() -> None:
    """Raise NoCluster with all missing programs: those of the chosen cluster, and those that the tests start."""
    for_tests = "bash", "curl", "git", "tar"
    match e2e_choice():
        case ClusterChoice.KUBECONFIG:
            require_on_path("kubectl", "helm", *for_tests)
        case ClusterChoice.KIND:
            require_on_path("docker", "kind", "kubectl", "helm", *for_tests)
        case ClusterChoice.HERE:  # only this node reaches a PACS on this machine
            remedy = f"install micromamba, and run: apt-get install {' '.join(PACKAGES)} orthanc curl git"
            require_on_path("micromamba", *PROGRAMS, "Orthanc", *for_tests, remedy=remedy)


def main() -> None:
    if sys.argv[1:] == ["e2e"]:
        require_e2e_programs()
    require_cluster(with_node=sys.argv[1:] != ["api"])
    if e2e_choice() is ClusterChoice.KUBECONFIG:
        print(f"The tests install CRDs into the cluster of {os.environ['KUBECONFIG']}. CLUSTER=kind makes a new one.")


if __name__ == "__main__":
    with exit_on_error():
        main()
