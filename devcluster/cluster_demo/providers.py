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
from datavector.utils.console import format_count
from devcluster.cluster_demo import node_owner, workspace
from devcluster.images import build_for_node, build_with_docker, docker_runs, load_into_node
from devcluster.kind import create_kind_cluster, delete_kind_cluster
from devcluster.local.node import require_node
from devcluster.programs import NoCluster, cache, install, link_programs

KIND_CLUSTER = "datavector-demo"
GUIDE_PROGRAMS = ("bash", "curl", "tar")
# kind 0.26 is the first whose default node has Kubernetes 1.32, which the charts need.
MIN_VERSIONS = {  # with the arguments that print the version
    "docker": ("--version", (23, 0)),
    "kind": ("version", (0, 26)),
    "kubectl": ("version --client", (1, 32)),
    "helm": ("version", (3, 17)),
    "curl": ("--version", (7, 71)),
}
# During a merge, all Pods together request about 1.9 cores and 4.6 GiB. With less, the Job would stay Pending.
MIN_CORES = 2
MIN_MEMORY_BYTES = 5 << 30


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

    def create(self) -> None:
        build_with_docker()
        self._marker.touch()
        link_programs(workspace.PROGRAMS, kubectl="kubectl", helm="helm")
        create_kind_cluster(KIND_CLUSTER, workspace.KUBECONFIG, [workspace.DATA])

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
        _require_programs("micromamba", *GUIDE_PROGRAMS)
        try:
            require_node()
            install()
        except NoCluster as error:
            raise DataVectorError(str(error), remedy="correct that, or leave out CLUSTER=here to use kind") from error
        node_owner.require_no_tests()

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
    for name in sorted(MIN_VERSIONS.keys() & names):
        arguments, minimum = MIN_VERSIONS[name]
        version = re.search(r"(\d+)\.(\d+)", _output(name, *arguments.split()))
        if version and (int(version[1]), int(version[2])) < minimum:
            raise DataVectorError(f"{name} {version[0]} is too old", remedy="install {}.{} or newer".format(*minimum))


def _require_docker() -> None:
    if not docker_runs():
        raise DataVectorError("`docker info` fails", remedy="start Docker, and allow your user to use it")
    if not _output("docker", "buildx", "version"):
        raise DataVectorError("`docker buildx version` fails", remedy="install Docker's buildx plugin")
    resources = re.match(r"(\d+) (\d+)", _output("docker", "info", "--format={{.NCPU}} {{.MemTotal}}"))
    if resources and (int(resources[1]) < MIN_CORES or int(resources[2]) < MIN_MEMORY_BYTES):
        raise DataVectorError(
            f"Docker has {format_count(int(resources[1]), 'core')} and {int(resources[2]) / 1e9:.1f} GB of memory",
            remedy=f"give it at least {MIN_CORES} cores and 6 GB",
        )


def _output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout
