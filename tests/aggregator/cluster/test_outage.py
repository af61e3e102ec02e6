"""The operator survives API server outages and outdated or deleted CRDs, and catches up afterwards."""

import json
import os
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest
import yaml

from aggregator.cluster.api_client import KubernetesClient, ResourceKind
from aggregator.resources.vector import DataVector
from datavector.errors import ApiForbidden, ApiUnavailable
from devcluster.local.control_plane import ControlPlane
from devcluster.ports import free_port
from tests.aggregator.cluster.policies import hasty_policy
from tests.aggregator.samples import vector
from tests.cluster.aggregation import (
    CLAIM,
    RunningOperator,
    condition,
    in_phase,
    manifest,
    page,
    phases,
    record,
    waiting_for,
)
from tests.cluster.fixtures import CRD_FOLDER, install_crds
from tests.peers.link import Link

OUTAGE_SECONDS = float(os.environ.get("OUTAGE_SECONDS", "10"))
VECTORS = ResourceKind.from_resource(DataVector)


@pytest.fixture(scope="module")
def cluster(programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """A dedicated control plane, since these tests stop it and change its CRDs."""
    folder = tmp_path_factory.mktemp("own") / "control-plane"
    with closing(ControlPlane(folder, programs=programs)) as plane:
        yield plane


@pytest.fixture(scope="module")
def crds(cluster: ControlPlane) -> tuple[str, ...]:
    return install_crds(cluster)


@pytest.fixture
def link(cluster: ControlPlane, make_link) -> Link:
    return make_link(cluster.url.removeprefix("https://"))


@pytest.fixture
def linked_kubeconfig(space, link: Link, tmp_path: Path) -> Path:
    """The operator's kubeconfig, which reaches the API server through `link`."""
    config = json.loads(space.grant("operator").read_text())
    config["clusters"][0]["cluster"]["server"] = f"https://127.0.0.1:{link.address.rpartition(':')[2]}"
    kubeconfig = tmp_path / "linked-kubeconfig"
    kubeconfig.write_text(json.dumps(config))
    return kubeconfig


def hospitals(space, version: str) -> set[str]:
    return {entry["hospital"] for entry in space.get(f"modelversions/{version}")["spec"]["inputs"]}


def test_operator_survives_api_server_outage_during_a_job(
    cluster, space, store, start_kubelet, start_operator, arrive, deliver, small_base
):
    node = start_kubelet(volumes={CLAIM: store.root})
    operator = start_operator()
    node.hold()
    space.apply(manifest(hasty_policy(base="small", together=1)))
    arrive(small_base, "north", "south")
    space.until(lambda: [pod["status"]["phase"] for pod in space.items("pods")] == ["Running"], why=operator.tail)
    (first,) = phases(space)
    pid = operator.pid
    cluster.stop_api_server()
    node.resume()  # the Job's process ends during the outage
    third = deliver(store, small_base, "west")
    time.sleep(OUTAGE_SECONDS)
    cluster.start_api_server()
    space.until(lambda: phases(space).get(first) == "Ready", why=operator.tail)
    record(space, third)
    second = space.until(lambda: [name for name in in_phase(space, "Ready") if name != first], why=operator.tail)
    assert hospitals(space, second[0]) == {"north", "south", "west"}
    assert operator.pid == pid
    assert operator.running
    retry_lines = [
        line for line in operator.log.read_text().splitlines() if "will retry" in line or "escalating" in line
    ]
    assert len(retry_lines) <= 2 + OUTAGE_SECONDS / 5


def test_deletion_during_network_partition_is_noticed_after_reconnect(
    cluster, space, store, start_kubelet, arrive, small_base, link, linked_kubeconfig, tmp_path
):
    start_kubelet(volumes={CLAIM: store.root})
    arrive(small_base, "north", "south", "west")
    operator = RunningOperator(linked_kubeconfig, space, store.root, tmp_path / "operator.log")
    try:
        space.apply(manifest(hasty_policy(base="small", together=1)))
        (first,) = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
        link.set("refuse")
        (west,) = (
            data_vector for data_vector in space.items("datavectors") if data_vector["spec"]["hospital"] == "west"
        )
        space.delete(f"datavectors/{west['metadata']['name']}")
        cluster.stop_api_server()
        cluster.compact_etcd()
        cluster.start_api_server()
        link.set("open")
        (second,) = space.until(lambda: phases(space).keys() - {first}, why=operator.tail)
        assert hospitals(space, second) == {"north", "south"}
    finally:
        operator.close()


@pytest.fixture
def linked_api(space, linked_kubeconfig: Path, monkeypatch: pytest.MonkeyPatch) -> KubernetesClient:
    """The operator's client, once it may read the vector north-1."""
    record(space, vector("north"))
    monkeypatch.setenv("KUBECONFIG", str(linked_kubeconfig))
    api = KubernetesClient(space.name)

    def is_authorised() -> bool:
        with suppress(ApiForbidden):  # until the API server has noticed the new RoleBinding
            return bool(api.get(VECTORS, "north-1"))
        return False

    space.until(is_authorised)
    return api


def test_thread_whose_connection_was_cut_recovers_when_another_thread_reconnects_first(link, linked_api):
    """The cut leaves an error in this thread's OpenSSL error queue, which only a handshake in this thread clears."""
    link.speed = 50_000  # the error shows only in a read that has to wait
    changes = linked_api.watch(VECTORS, "0")
    next(changes)
    link.set("refuse")
    with pytest.raises(ApiUnavailable):
        next(changes)
    link.set("open")
    with ThreadPoolExecutor() as other_thread:
        other_thread.submit(linked_api.get, VECTORS, "north-1").result()
    for _ in range(5):  # on a busy machine, a response may be there before the read
        assert linked_api.get(VECTORS, "north-1")["spec"]["hospital"] == "north"


def test_request_succeeds_after_a_firewall_has_silently_dropped_all_connections(link, linked_api):
    linked_api.get(VECTORS, "north-1")
    link.set("freeze")
    assert linked_api.get(VECTORS, "north-1")["spec"]["hospital"] == "north"


def test_outdated_crds_are_reported_and_block_changes_until_upgraded(
    space, store, start_kubelet, start_operator, arrive, small_base
):
    crd = yaml.safe_load((CRD_FOLDER / "mergepolicies.yaml").read_text())
    (crd_version,) = crd["spec"]["versions"]
    del crd_version["schema"]["openAPIV3Schema"]["properties"]["status"]["properties"]["waitingFor"]
    crd_version["additionalPrinterColumns"] = [
        column for column in crd_version["additionalPrinterColumns"] if "waitingFor" not in column["jsonPath"]
    ]
    start_kubelet(volumes={CLAIM: store.root})
    port = free_port()
    try:
        space.kubectl("apply", "--filename=-", input=crd)
        space.until(lambda: "waitingFor" not in space.kubectl("explain", "mergepolicies.status"))
        operator = start_operator(metrics_port=port)
        space.apply(manifest(hasty_policy(base="small")))
        arrive(small_base, "north", "south")
        ready = space.until(
            lambda: (current := condition(space.get("mergepolicies/brain"), "Ready")) and current, why=operator.tail
        )
        message = ready["message"]
        assert ready["reason"] == "CrdOutdated"
        assert "waitingFor" in message
        assert "kubectl apply --server-side -f charts/crds/templates" in message
        assert "datavector_operator_definitions_outdated 1.0" in page(port, "metrics")
        assert phases(space) == {}
        assert not any(data_vector.get("status") for data_vector in space.items("datavectors"))
    finally:
        space.kubectl("apply", f"--filename={CRD_FOLDER}")
    space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    assert "datavector_operator_definitions_outdated 0.0" in page(port, "metrics")


def test_resources_are_restored_after_crds_are_deleted_and_reinstalled(
    space, store, start_kubelet, arrive, small_base, tmp_path
):
    def objects() -> dict[str, str]:
        """Return the spec and status of each resource, without observedGeneration, which restarts."""
        resources = [
            resource for kind in ("mergepolicies", "datavectors", "modelversions") for resource in space.items(kind)
        ]
        texts = {
            resource["metadata"]["name"]: json.dumps([resource["spec"], resource.get("status")], sort_keys=True)
            for resource in resources
        }
        return {name: re.sub(r'"observedGeneration": \d+', "", text) for name, text in texts.items()}

    start_kubelet(volumes={CLAIM: store.root})
    log = tmp_path / "operator.log"
    with closing(RunningOperator(space.grant("operator"), space, store.root, log, grace_seconds=2)) as operator:
        space.apply(manifest(hasty_policy(base=small_base.digest, together=1)))
        arrive(small_base, "north", "south", "west")
        space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
        north = next(data_vector["metadata"]["name"] for data_vector in space.items("datavectors"))
        space.patch(f"datavectors/{north}", {"spec": {"consent": "Withdrawn"}})
        space.until(lambda: in_phase(space, "Revoked") and in_phase(space, "Ready"), why=operator.tail)
        space.until_condition(f"datavectors/{north}", "Erased", why=operator.tail)
        space.until(lambda: "is served" in waiting_for(space), why=operator.tail)
        before = objects()
        files = set(store.root.glob("[bv]*/*/*"))
        try:
            space.kubectl("delete", "--selector=app.kubernetes.io/part-of=datavector", "customresourcedefinitions")
            space.until(lambda: not operator.running, why=operator.tail)
            operator.start()  # as the kubelet does
            space.until(lambda: "run helm install with charts/crds" in operator.tail(), why=operator.tail)
        finally:
            install_crds(space.cluster)
        space.until(lambda: objects() == before, why=lambda: f"{objects()}\n{before}")
        assert set(store.root.glob("[bv]*/*/*")) == files
