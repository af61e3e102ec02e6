"""Checks of the programs that a cluster needs, before anything is built."""

import re
import shutil
import subprocess

from datavector.utils.console import format_count
from devcluster.programs import NoCluster
from devcluster.setup_commands import succeeds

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
INSTALL_REMEDY = "install them (docs/run-on-kubernetes.md#requirements); `make demo` and `make test` need no cluster"


def require_on_path(*names: str, remedy: str = INSTALL_REMEDY) -> None:
    if missing := [name for name in names if not shutil.which(name)]:
        raise NoCluster(f"these programs are not on PATH: {', '.join(missing)}", remedy=remedy)


def require_programs(*names: str) -> None:
    require_on_path(*names)
    for name in sorted(MIN_VERSIONS.keys() & names):
        arguments, minimum = MIN_VERSIONS[name]
        version = re.search(r"(\d+)\.(\d+)", _output(name, *arguments.split()))
        if version and (int(version[1]), int(version[2])) < minimum:
            raise NoCluster(f"{name} {version[0]} is too old", remedy="install {}.{} or newer".format(*minimum))


def docker_runs() -> bool:
    return bool(shutil.which("docker")) and succeeds("docker", "info")


def require_kind() -> None:
    """Raise NoCluster unless a kind cluster with the project's images can run here."""
    if shutil.which("docker") and "podman" in _output("docker", "--version").lower():
        raise NoCluster("this `docker` command is Podman, which is not supported", remedy="install Docker")
    require_programs("docker", "kind", "kubectl", "helm")
    if not docker_runs():
        raise NoCluster(
            "`docker info` fails", remedy="run it to see why: Docker must be running, and open to your user"
        )
    if not _output("docker", "buildx", "version"):
        raise NoCluster("`docker buildx version` fails", remedy="install Docker's buildx plugin")
    resources = re.match(r"(\d+) (\d+)", _output("docker", "info", "--format={{.NCPU}} {{.MemTotal}}"))
    if resources and (int(resources[1]) < MIN_CORES or int(resources[2]) < MIN_MEMORY_BYTES):
        raise NoCluster(
            f"Docker has {format_count(int(resources[1]), 'core')} and {int(resources[2]) / 1e9:.1f} GB of memory",
            remedy=f"give it at least {MIN_CORES} cores and 6 GB, in Docker Desktop's settings or WSL2's .wslconfig",
        )


def _output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout
