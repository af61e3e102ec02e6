"""The two kinds of cluster in which the demo can run."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Protocol

from datavector.demo.steps import print_text
from datavector.errors import DataVectorError, UsageError
from demo.cluster import node_owner, workspace
from tests.cluster.images import build_for_node, docker_runs, load_into_node
from tests.cluster.kind import Kind, delete_kind_cluster
from tests.cluster.node import require_node
from tests.cluster.node_lock import demo_owner, node_folder
from tests.cluster.programs import NoCluster, cache, install, link_programs

KIND_CLUSTER = "datavector-demo"
GUIDE_PROGRAMS = ("bash", "curl", "tar")
# kind 0.26 is the first whose default node has Kubernetes 1.32, which the charts need.
MIN_VERSIONS = {
    "kind version": (0, 26),
    "kubectl version --client": (1, 32),
    "helm version": (3, 17),
    "curl --version": (7, 71),
}


class Provider(Protocol):
    def check_prerequisites(self) -> None:
        """Raise DataVectorError unless the cluster can be created."""

    def create(self) -> None:
        """Create a cluster that has the container images, and put its kubeconfig and programs into the workspace."""

    def remove(self) -> None:
        """Remove the cluster, or what an interrupted run has left of it. There may be nothing."""


class KindProvider:
    def check_prerequisites(self) -> None:
        _require_programs("docker", "kind", "kubectl", "helm", *GUIDE_PROGRAMS)
        _require_docker()
        for command, minimum in MIN_VERSIONS.items():
            _require_version(command, minimum)

    def create(self) -> None:
        self._marker.touch()
        link_programs(workspace.PROGRAMS, kubectl="kubectl", helm="helm")
        Kind(KIND_CLUSTER, workspace.FOLDER, [workspace.DATA])

    def remove(self) -> None:
        if self._marker.exists():
            _require_programs("docker", "kind")
            _require_docker()
            delete_kind_cluster(KIND_CLUSTER, workspace.FOLDER)
            self._marker.unlink()

    @property
    def _marker(self) -> Path:
        """Exists while the cluster may. It is outside the clone, as the cluster is."""
        return cache() / "demo-on-kind"


class NodeProvider:
    def check_prerequisites(self) -> None:
        _require_programs("micromamba", *GUIDE_PROGRAMS)
        try:
            require_node()
            install()
        except NoCluster as error:
            raise DataVectorError(str(error), remedy="correct that, or leave out CLUSTER=here to use kind") from error
        if not demo_owner():
            with node_folder(node_owner.NodeBusy()):
                pass

    def create(self) -> None:
        programs = install()
        link_programs(workspace.PROGRAMS, kubectl=programs / "kubectl", helm=programs / "helm")
        print_text("Starting Kubernetes on this machine, and building the container images")
        with tempfile.TemporaryDirectory(dir=workspace.FOLDER) as folder:
            with node_owner.starting():
                archives = build_for_node(Path(folder))
            load_into_node(archives)

    def remove(self) -> None:
        node_owner.stop()


PROVIDERS: dict[str, Provider] = {"kind": KindProvider(), "here": NodeProvider()}


def chosen_provider() -> Provider:
    choice = os.environ.get("CLUSTER") or "kind"
    if choice not in PROVIDERS:
        raise UsageError(f"CLUSTER is {choice!r}", remedy="set it to kind or here")
    return PROVIDERS[choice]


def _require_programs(*names: str) -> None:
    if missing := [name for name in names if not shutil.which(name)]:
        raise DataVectorError(
            f"these programs are not on PATH: {', '.join(missing)}",
            remedy="install them (docs/run-on-kubernetes.md#requirements), or run `make demo`, which needs no cluster",
        )


def _require_docker() -> None:
    if not docker_runs():
        raise DataVectorError("`docker info` fails", remedy="start Docker, and allow your user to use it")


def _require_version(command: str, minimum: tuple[int, int]) -> None:
    program, *arguments = command.split()
    output = subprocess.run([program, *arguments], capture_output=True, text=True, check=False).stdout
    version = re.search(r"(\d+)\.(\d+)", output)
    if version and (int(version[1]), int(version[2])) < minimum:
        raise DataVectorError(f"{program} {version[0]} is too old", remedy="install {}.{} or newer".format(*minimum))
