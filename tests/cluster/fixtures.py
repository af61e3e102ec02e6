"""Fixtures of tests that talk to Kubernetes.

A plugin of tests/conftest.py. The programs are installed before the first test, so that no test's time limit counts it.
"""

import json
import os
import socket
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path

import pytest

from datavector.utils.fs import locked
from devcluster.choice import ClusterChoice, e2e_choice, require_cluster
from devcluster.client import Cluster
from devcluster.ports import free_port
from devcluster.processes import Process
from devcluster.programs import NoCluster, find_helm, install
from tests.cluster.aggregation import Namespace
from tests.cluster.kubelet import Kubelet
from tests.cluster.sharing import shared_cluster

CRD_FOLDER = Path(__file__).parents[2] / "charts" / "crds" / "templates"
ONLY_HERE = "need a stand-in kubelet, a control plane of their own or MinIO"
RESTRICTED = {"pod-security.kubernetes.io/enforce": "restricted"}


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "helm: what `make e2e-helm` runs; every test that asks for helm has it")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests that `make e2e` runs: those that use a cluster, helm or an object store."""
    for item in items:
        if {"cluster", "helm", "object_store"} & set(getattr(item, "fixturenames", ())):
            item.add_marker("kubernetes")
        if "helm" in getattr(item, "fixturenames", ()):
            item.add_marker("helm")


def pytest_collection_finish(session: pytest.Session) -> None:
    """Install the programs, if the selected tests need them."""
    if any(item.get_closest_marker("kubernetes") for item in session.items) and not session.config.option.collectonly:
        with session.config.pluginmanager.getplugin("capturemanager").global_and_fixture_disabled():
            _why_no_cluster()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> Iterator[None]:
    yield
    skipped = terminalreporter.stats.get("skipped", [])
    if count := sum(ONLY_HERE in str(report.longrepr) for report in skipped):
        terminalreporter.write_line(f"{count} tests {ONLY_HERE}. To run them too: make e2e-api CLUSTER=here")


@pytest.fixture(scope="session")
def programs() -> Path:
    """The folder with the programs of Kubernetes, helm and MinIO."""
    if e2e_choice() is not ClusterChoice.HERE:
        pytest.skip(ONLY_HERE)
    if reason := _why_no_cluster():
        pytest.skip(reason)
    return install()


@pytest.fixture(scope="session")
def run_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder that all workers of a run share."""
    base_temp = tmp_path_factory.getbasetemp()
    return base_temp.parent if "PYTEST_XDIST_WORKER" in os.environ else base_temp


@pytest.fixture(scope="session")
def cluster(run_folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The chosen cluster, one for all workers."""
    if reason := _why_no_cluster():
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("cluster")
    if e2e_choice() is ClusterChoice.KUBECONFIG:
        yield Cluster(Path(os.environ["KUBECONFIG"]), folder)
        return
    with shared_cluster(run_folder, folder) as shared:
        yield shared


@pytest.fixture(scope="session")
def helm() -> Path:
    try:
        return find_helm()
    except NoCluster as error:
        pytest.skip(str(error))


@pytest.fixture
def object_store(programs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of a bucket in a MinIO server on loopback. Its credentials are set in the environment."""
    (tmp_path / "objects" / "copies").mkdir(parents=True)
    port = free_port()
    credentials = {"ACCESS_KEY_ID": "site", "SECRET_ACCESS_KEY": uuid.uuid4().hex}
    root_user = {
        "MINIO_ROOT_USER": credentials["ACCESS_KEY_ID"],
        "MINIO_ROOT_PASSWORD": credentials["SECRET_ACCESS_KEY"],
    }
    address = f"127.0.0.1:{port}"
    command = [str(programs / "minio"), "server", "--quiet", f"--address={address}", str(tmp_path / "objects")]
    server = Process(command, tmp_path / "objects.log", environment={**root_user, "HOME": str(tmp_path)})
    for name, value in {**credentials, "ENDPOINT_URL": f"http://{address}", "REGION": "us-east-1"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    while not _is_open(port):
        assert server.running, server.tail()
    yield "s3://copies/site"
    server.end()


def _is_open(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
        return True
    return False


@pytest.fixture(scope="session")
def crds(cluster: Cluster, run_folder: Path) -> tuple[str, ...]:
    """The names of the CRDs, once they are established in the cluster."""
    with locked(run_folder / "definitions.lock"):  # concurrent creation would fail in one worker
        return install_crds(cluster)


@pytest.fixture
def namespace(cluster: Cluster) -> Iterator[str]:
    """A fresh namespace that allows only restricted Pods."""
    name = f"test-{uuid.uuid4().hex[:8]}"
    cluster.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": RESTRICTED}})
    space = Namespace(cluster, name)
    space.until(lambda: space.items("serviceaccounts"))  # Pods are rejected until it exists
    yield name
    cluster.delete(f"namespaces/{name}", wait=False)
    if not cluster.runs_pods:  # no kubelet will finish their deletion
        for pod in space.items("pods"):
            space.delete(f"pods/{pod['metadata']['name']}", wait=False, grace_seconds=0)


@pytest.fixture
def start_kubelet(cluster: Cluster, namespace: str, tmp_path: Path) -> Iterator[Callable[..., Kubelet]]:
    """Return a function that starts a `Kubelet` for the namespace: `start_kubelet(volumes={"store": path})`."""
    if cluster.runs_pods:
        pytest.skip(ONLY_HERE)
    with ExitStack() as stack:

        def start(**options: object) -> Kubelet:
            folder = tmp_path / "node"
            kubelet = Kubelet(Namespace(cluster, namespace), folder, **options)  # type: ignore[arg-type]
            stack.callback(kubelet.close)
            return kubelet

        yield start


@pytest.fixture
def nodes(cluster: Cluster, programs: Path, tmp_path: Path) -> Iterator[str]:
    """Two nodes, "small" and "large", and the schedulerName of a scheduler that prefers the latter.

    It leaves other tests' Pods alone. No Pod runs on these nodes.
    """
    for name, size in (("small", 8), ("large", 80)):
        status = {
            "allocatable": {"cpu": size, "memory": f"{size}Gi", "ephemeral-storage": "100Gi", "pods": 100},
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        cluster.create({"apiVersion": "v1", "kind": "Node", "metadata": metadata})
        cluster.patch(f"nodes/{name}", {"status": status}, part="status")
        cluster.patch(f"nodes/{name}", {"spec": {"taints": None}})  # "not ready"
    scheduler_config = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": str(cluster.kubeconfig)},
        "leaderElection": {"leaderElect": False},
        "profiles": [{"schedulerName": "of-two-nodes"}],
    }
    (tmp_path / "scheduler.json").write_text(json.dumps(scheduler_config))
    command = [str(programs / "kube-scheduler"), f"--config={tmp_path}/scheduler.json", "--secure-port=0"]
    scheduler = Process(command, tmp_path / "scheduler.log")
    yield "of-two-nodes"
    scheduler.end()
    for name in ("small", "large"):
        cluster.delete(f"nodes/{name}")


def install_crds(cluster: Cluster) -> tuple[str, ...]:
    """Install the cluster-wide CRDs, and return their names."""
    applied = cluster.kubectl("apply", f"--filename={CRD_FOLDER}", "--output=name").split()
    names = tuple(name for name in applied if name.startswith("customresourcedefinition"))
    cluster.kubectl("wait", "--for=condition=Established", *names, "--timeout=15m")
    return names


@cache
def _why_no_cluster() -> str:
    """Return "" if there is an API server to be had. A failed installation is not repeated for each test."""
    try:
        require_cluster(with_node=False)
    except NoCluster as error:
        return str(error)
    return ""
