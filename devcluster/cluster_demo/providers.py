"""The two kinds of cluster in which the demo can run."""

import shutil
import tempfile
from pathlib import Path
from typing import Protocol

from datavector.errors import DataVectorError
from datavector_trials.demo.steps import print_text
from devcluster.choice import ClusterChoice
from devcluster.cluster_demo import node_owner, workspace
from devcluster.images import build_for_node, build_with_docker, load_into_node
from devcluster.kind import create_kind_cluster, delete_kind_cluster, load_images
from devcluster.local.node import require_node
from devcluster.prerequisites import docker_runs, require_kind
from devcluster.programs import cache, install, install_helm, link_programs
from devcluster.setup_commands import progress

KIND_CLUSTER = "datavector-demo"


class Provider(Protocol):
    def check_prerequisites(self) -> None:
        """Raise DataVectorError unless the cluster can be created."""

    def create(self) -> None:
        """Create a cluster, and put its kubeconfig and programs into the workspace."""

    def provide_images(self) -> None:
        """Build the container images, and load them into the cluster."""

    def remove(self) -> None:
        """Remove the cluster, or what an interrupted run has left of it. There may be nothing."""


class KindProvider:
    def check_prerequisites(self) -> None:
        require_kind()

    def create(self) -> None:
        self._marker.touch()
        link_programs(workspace.PROGRAMS, kubectl="kubectl", helm="helm")
        create_kind_cluster(KIND_CLUSTER, workspace.KUBECONFIG, [workspace.DATA])

    def provide_images(self) -> None:
        build_with_docker()
        load_images(KIND_CLUSTER, workspace.KUBECONFIG)

    def remove(self) -> None:
        if self._marker.exists():
            if not (shutil.which("kind") and docker_runs()):
                raise DataVectorError(
                    f"removing the cluster {KIND_CLUSTER} needs kind and a running Docker",
                    remedy=f"start Docker; if that cluster is gone already, delete {self._marker}",
                )
            delete_kind_cluster(KIND_CLUSTER, workspace.KUBECONFIG)
            self._marker.unlink()

    @property
    def _marker(self) -> Path:
        """Exists while the cluster may. It is outside the clone, as the cluster is."""
        return cache() / "demo-on-kind"


class NodeProvider:
    def check_prerequisites(self) -> None:
        require_node()
        install()
        node_owner.require_no_tests()

    def create(self) -> None:
        programs = install()
        link_programs(workspace.PROGRAMS, kubectl=programs / "kubectl", helm=install_helm())
        print_text("Starting Kubernetes on this machine")
        node_owner.start()

    def provide_images(self) -> None:
        with tempfile.TemporaryDirectory(dir=workspace.FOLDER) as folder, progress("building the images"):
            load_into_node(build_for_node(Path(folder)))

    def remove(self) -> None:
        node_owner.stop()


PROVIDERS: dict[ClusterChoice, Provider] = {ClusterChoice.KIND: KindProvider(), ClusterChoice.HERE: NodeProvider()}
