"""Fixtures of the end-to-end tests: one real cluster with nodes for the whole run, the project's images, and helm.

The cluster is set up before the first test, outside any test's time limit. Without one, the run fails.
"""

import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from devcluster.choice import ClusterChoice, e2e_choice, require_cluster
from devcluster.client import Cluster
from devcluster.images import (
    BYTECODE,
    build_for_node,
    build_with_docker,
    container_mounts,
    load_into_node,
)
from devcluster.kind import load_images, temporary_kind_cluster
from devcluster.local.node import Node
from devcluster.local.node_lock import node_folder
from devcluster.pages import Terminal
from devcluster.programs import NoCluster, install, link_programs
from devcluster.setup_commands import SetupFailed
from tests.cluster.aggregation import assert_no_refused_write
from tests.integration.processes import ENVIRONMENT

LOGS = Path(__file__).parents[2] / "e2e-logs"
KIND = "datavector-e2e"

_stages: list[tuple[str, float]] = []
_cluster: Cluster | None = None
_cleanup = ExitStack()


def pytest_collection_finish(session: pytest.Session) -> None:
    global _cluster
    needs_cluster = any("cluster" in getattr(item, "fixturenames", ()) for item in session.items)
    if not needs_cluster or session.config.option.collectonly:
        return
    with session.config.pluginmanager.getplugin("capturemanager").global_and_fixture_disabled():
        try:
            _cluster = _prepare()
        except (NoCluster, SetupFailed) as error:
            pytest.exit(str(error), returncode=1)


def pytest_unconfigure() -> None:
    _cleanup.close()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    terminalreporter.section("wall time by stage")
    for name, seconds in _stages:
        terminalreporter.write_line(f"{seconds:7.1f} s  {name}")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when == "call":
        _stages.append((report.nodeid.partition("::")[2], report.duration))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Save the Pods' logs when a test fails, and stop the run, because each test depends on the previous one."""
    report = yield
    if report.failed and _cluster:
        save_logs(_cluster, LOGS / item.name)
        item.session.shouldfail = f"{item.name} failed, and the others go on from it"
    return report


@pytest.fixture(scope="session")
def cluster() -> Cluster:
    return _cluster


@pytest.fixture(autouse=True)
def no_refused_writes() -> Iterator[None]:
    yield
    if _cluster is None:
        return
    for namespace in ("datavector", "years"):
        operator = "--selector=app.kubernetes.io/name=datavector-operator"
        log = _cluster.kubectl("logs", operator, "--tail=-1", f"--namespace={namespace}", check=False)
        assert_no_refused_write(log)


@pytest.fixture(scope="module")
def shell_environment(cluster: Cluster, helm: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The shells' environment: `kubectl`, `helm` and `datavector` on PATH, and a kubeconfig."""
    folder = tmp_path_factory.mktemp("bin")
    link_programs(folder, kubectl=cluster.program, helm=helm)
    kubeconfig = shutil.copy(cluster.kubeconfig, folder / "kubeconfig")  # a copy, because the commands modify it
    return {**ENVIRONMENT, "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}", "KUBECONFIG": str(kubeconfig)}


def terminal(name: str, shell_environment: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Terminal:
    """A shell in a folder that holds the charts, as a checkout does."""
    folder = tmp_path_factory.mktemp(name)
    (folder / "charts").symlink_to(Path(__file__).parents[2] / "charts")
    return Terminal(folder, shell_environment, LOGS / f"{name}.txt")


@contextmanager
def stage(name: str) -> Iterator[None]:
    """Time a stage for the terminal summary."""
    started = time.monotonic()
    yield
    _stages.append((name, time.monotonic() - started))


def save_logs(cluster: Cluster, folder: Path) -> None:
    """Save objects, events, and the current and previous log of every container."""
    folder.mkdir(parents=True, exist_ok=True)
    kinds = "pods,jobs,deployments,pvc,pv,services"
    (folder / "objects.txt").write_text(cluster.kubectl("get", kinds, "--all-namespaces", "--output=wide", check=False))
    resources = cluster.kubectl("get", "dvall", "--all-namespaces", "--output=yaml", check=False)
    (folder / "datavector.yaml").write_text(resources)
    events = cluster.kubectl("get", "events", "--all-namespaces", "--sort-by=.lastTimestamp", check=False)
    (folder / "events.txt").write_text(events)
    for pod in cluster.get("pods", "--all-namespaces")["items"]:
        meta = pod["metadata"]
        spec = pod["spec"]
        for container in [*spec.get("initContainers", []), *spec["containers"]]:
            for previous in (False, True):
                log = cluster.kubectl(
                    "logs", meta["name"], f"--namespace={meta['namespace']}", f"--container={container['name']}",
                    f"--previous={str(previous).lower()}", check=False,
                )  # fmt: skip
                name = f"{meta['namespace']}.{meta['name']}.{container['name']}{'.previous' if previous else ''}.log"
                if not log.startswith("Error from server"):
                    (folder / name).write_text(log)


def _prepare() -> Cluster:
    """Provide a cluster that has the project's images.

    Raises:
        NoCluster: No cluster can run here.
    """
    require_cluster(with_node=True)
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir()
    if e2e_choice() is ClusterChoice.HERE:
        return _start_node(_cleanup.enter_context(node_folder()))
    folder = Path(_cleanup.enter_context(TemporaryDirectory(dir=LOGS)))  # where the Docker snap may write
    if e2e_choice() is ClusterChoice.KUBECONFIG:
        return Cluster(Path(os.environ["KUBECONFIG"]), folder)
    with stage("images built"):
        build_with_docker()
    with stage("kind cluster up"):
        kind = _cleanup.enter_context(temporary_kind_cluster(KIND, folder))
    with stage("images loaded"):
        load_images(KIND, kind.kubeconfig)
    return kind


def _start_node(folder: Path) -> Node:
    with ThreadPoolExecutor(1) as pool:
        images = pool.submit(build_for_node, folder)
        with stage("node up"):
            mounts = container_mounts(folder / "bytecode")
            node = Node(programs=install(), mounts=mounts, environment=[BYTECODE])
            _cleanup.callback(node.close)
        with stage("images built, from then on"):
            archives = images.result()
    with stage("images loaded"):
        load_into_node(archives)
    return node
