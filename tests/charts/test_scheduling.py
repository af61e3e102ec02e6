"""The charts against Kubernetes' scheduler and controllers, with nodes that only pretend to run Pods."""

import os
import re
import subprocess
from contextlib import ExitStack, closing, suppress
from functools import partial

import pytest

from devcluster.local.control_plane import CONTROLLERS, ControlPlane
from devcluster.pages import page, section, steps
from devcluster.processes import Process
from tests.integration.processes import ROOT, until

READY = {"conditions": [{"type": "Ready", "status": "True"}]}
GPU = "nvidia.com/gpu"
WITHDRAWAL_PAGE = (ROOT / "docs/consent-and-withdrawal.md").read_text()
ZONE = "topology.kubernetes.io/zone"
HOSPITAL_WITH_SERVER = "aggregator=localhost:1,data.existingClaim=south-state,serving.enabled=true,serving.open=true"
SERVERS = "aggregator-serving"
SERVERS_ON_ANY_NODE = (
    "helm upgrade --install aggregator charts/aggregator --set receiver.nodeSelector.pool=old,serving.open=true,"
    f"serving.enabled=true,serving.policy=trial,serving.tolerations[0].key={GPU},serving.tolerations[0].operator=Exists"
)


def uid(pod):
    return pod["metadata"]["uid"]


class SchedulingCluster(ControlPlane):
    def controller_flags(self):
        more = (f"{name}-controller" for name in ("deployment", "replicaset", "persistentvolume-binder", "disruption"))
        return (f"--controllers={','.join((*CONTROLLERS, *more))}",)

    def run(self, command):
        path = f"{self._programs}{os.pathsep}{os.environ['PATH']}"
        environment = {"PATH": path, "HOME": str(self._root), "KUBECONFIG": str(self.kubeconfig)}
        subprocess.run(["bash", "-eo", "pipefail", "-c", command], cwd=ROOT, env=environment, check=True)

    def add_node(self, name, *, gpus=0):
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, "pool": name}}
        self.create({"apiVersion": "v1", "kind": "Node", "metadata": metadata})
        allocatable = {"cpu": 16, "memory": "64Gi", "pods": 100, GPU: gpus}
        self.patch(f"nodes/{name}", {"status": {"allocatable": allocatable, **READY}}, part="status")
        self.patch(f"nodes/{name}", {"spec": {"taints": [{"key": GPU, "effect": "NoSchedule"}] * gpus}})
        disk = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"]}
        for volume in (f"{name}-1", f"{name}-2"):
            disk["csi"] = {"driver": "disk.example.org", "volumeHandle": volume}
            self.create({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": volume}, "spec": disk})

    def pods(self, prefix):
        return [pod for pod in self.get("pods")["items"] if pod["metadata"]["name"].startswith(prefix)]

    def nodes_of(self, prefix):
        """Act as the kubelets of the Pods whose names begin so, and return their nodes; "" for a Pending Pod."""
        pods = self.pods(prefix)
        for pod in pods:
            name = f"pods/{pod['metadata']['name']}"
            with suppress(Exception):  # it is gone already
                if pod["metadata"].get("deletionTimestamp"):
                    self.delete(name, wait=False, grace_seconds=0)
                elif "nodeName" in pod["spec"] and pod["status"]["phase"] == "Pending":
                    self.patch(name, {"status": {"phase": "Running", **READY}}, part="status")
        return [pod["spec"].get("nodeName", "") for pod in pods]

    def roll_out(self, deployment):
        """Act as the kubelets until a Deployment has only ready Pods of its newest template, and return their nodes."""

        def poll():
            current = self.get(f"deployments/{deployment}")
            status, nodes = current["status"], self.nodes_of(deployment)
            counts = {len(nodes), *map(status.get, ("replicas", "updatedReplicas", "readyReplicas"))}
            is_observed = status.get("observedGeneration") == current["metadata"]["generation"]
            return is_observed and counts == {current["spec"]["replicas"]} and all(nodes) and sorted(nodes)

        return until(poll, f"the rollout of {deployment}", interval=0.3)

    def evict(self, pod):
        """Make the request of `kubectl drain`. Return False if a disruption budget forbids it."""
        name = pod["metadata"]["name"]
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        path = f"/api/v1/namespaces/default/pods/{name}/eviction"
        answer = self.kubectl("create", f"--raw={path}", "--filename=-", input=eviction, check=False)
        assert "Success" in answer or "disruption budget" in answer, answer
        return "Success" in answer


@pytest.fixture(scope="module")
def three_nodes(helm, programs, tmp_path_factory):
    folder = tmp_path_factory.mktemp("scheduling")
    with closing(SchedulingCluster(folder / "cluster", programs=programs)) as cluster, ExitStack() as running:
        options = [f"--kubeconfig={cluster.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        options.append("--pod-max-in-unschedulable-pods-duration=1s")  # instead of the five minutes of the manual
        running.callback(Process([str(programs / "kube-scheduler"), *options], folder / "scheduler.log").end)
        cluster.add_node("old")
        cluster.add_node("new")
        cluster.add_node("gpu", gpus=1)
        yield cluster


@pytest.fixture
def cluster(three_nodes):
    yield three_nodes
    three_nodes.run("helm uninstall $(helm list --short); kubectl delete pods --all --wait=false")
    three_nodes.run(f"kubectl uncordon old new gpu; kubectl label nodes --all {ZONE}-")
    until(lambda: not three_nodes.nodes_of(""), "empty nodes", interval=0.3)


def test_pods_follow_a_new_node_pool_and_reach_a_tainted_gpu_node(cluster):
    for pool in ("old", "new"):
        values = f"serving.enabled=true,serving.open=true,receiver.nodeSelector.pool={pool}"
        cluster.run(f"helm upgrade --install aggregator charts/aggregator --set {values}")
        until(lambda pool=pool: cluster.nodes_of("aggregator") == [pool] * 3, f"Pods on {pool}", interval=0.3)

    agent = "north charts/agent --set aggregator=localhost:1,data.hostPath=/images,gpu.count=1"
    cluster.run(f"helm install {agent}")
    until(lambda: cluster.nodes_of("north") == ["gpu"], "the agent on its GPU", interval=0.3)
    (name,) = (pod["metadata"]["name"] for pod in cluster.get("pods")["items"] if pod["spec"]["nodeName"] == "gpu")
    cluster.run(f"helm template {agent} --show-only templates/tests/preflight.yaml | kubectl create --filename=-")
    withdrawal = re.search(r"kubectl -n north get pod POD.*?create --filename=-", WITHDRAWAL_PAGE, re.DOTALL)[0]
    cluster.run(withdrawal.replace(" -n north", "").replace("POD", name))
    until(lambda: all(cluster.nodes_of("north")), "a node for each Pod", interval=0.3)
    assert cluster.nodes_of("north") == ["gpu"] * 3
    assert cluster.get("pods/north-hand")["spec"]["containers"][0]["resources"] == {}


def test_servers_spread_over_nodes_and_zones_and_a_drain_takes_one_at_a_time(cluster):
    cluster.run(f"{SERVERS_ON_ANY_NODE},serving.replicas=3")
    assert cluster.roll_out(SERVERS) == ["gpu", "new", "old"], "also without zones"

    for node in ("old", "new"):
        cluster.run(f"kubectl cordon {node}")
        for pod in [pod for pod in cluster.pods(SERVERS) if pod["spec"]["nodeName"] == node]:
            others = [other for other in cluster.pods(SERVERS) if uid(other) != uid(pod)]
            until(partial(cluster.evict, pod), "an eviction", interval=0.3)
            assert not any(map(cluster.evict, others)), "the replacement is not ready"
            until(lambda: len(cluster.pods(SERVERS)) == 4, "the replacement", interval=0.3)
            cluster.roll_out(SERVERS)
    assert cluster.nodes_of(SERVERS) == ["gpu"] * 3

    cluster.run(f"kubectl uncordon old new; kubectl label nodes new old {ZONE}=a; kubectl label nodes gpu {ZONE}=b")
    cluster.run(f"{SERVERS_ON_ANY_NODE},serving.replicas=4,serving.largest=8")
    assert cluster.roll_out(SERVERS) == ["gpu", "gpu", "new", "old"], "the replaced Pods do not count"


def test_servers_leave_the_store_for_a_gpu_pool_and_stay_up_when_the_store_moves(cluster):
    cluster.run(f"{SERVERS_ON_ANY_NODE},serving.policy=")
    assert cluster.roll_out(SERVERS) == ["old"]
    on_gpu = f"{SERVERS_ON_ANY_NODE},serving.gpu.enabled=true,serving.nodeSelector.pool=gpu"
    cluster.run(on_gpu)
    assert (cluster.roll_out(SERVERS), cluster.roll_out("aggregator-receiver")) == (["gpu"], ["old"])
    before = cluster.get(f"deployments/{SERVERS}")["spec"]
    cluster.run(f"{on_gpu},receiver.nodeSelector.pool=new")
    assert cluster.get(f"deployments/{SERVERS}")["spec"] == before


@pytest.mark.parametrize(
    ("value", "store_node"), [("policy=trial", {"old", "new"}), ("nodeSelector.pool=gpu", {"gpu"})]
)
def test_gpu_server_reaches_a_tainted_pool_without_tolerations_in_the_values(cluster, value, store_node):
    values = f"serving.enabled=true,serving.open=true,serving.gpu.enabled=true,serving.{value}"
    cluster.run(f"helm install aggregator charts/aggregator --set {values}")
    assert cluster.roll_out(SERVERS) == ["gpu"]
    assert {*cluster.roll_out("aggregator-receiver"), *cluster.roll_out("aggregator-operator")} <= store_node


def test_hospitals_gpu_server_and_its_agent_reach_a_tainted_pool(cluster):
    values = f"{HOSPITAL_WITH_SERVER},serving.gpu.enabled=true,nodeSelector.pool=gpu"
    cluster.run(f"helm install south charts/agent --set {values}")
    until(lambda: cluster.nodes_of("south") == ["gpu"] * 2, "both Pods on the GPU node", interval=0.3)


@pytest.mark.parametrize("pause", ["none", "documented", "scaled"])
def test_adding_a_gpu_moves_a_hospitals_agent_and_server(cluster, pause):
    cluster.run(f"helm install south charts/agent --set {HOSPITAL_WITH_SERVER}")
    (node,) = cluster.roll_out("south-serving")
    assert cluster.nodes_of("south") == [node] * 2 != ["gpu"] * 2
    doc = page("docs/operate-the-agent.md", {" --namespace north": "", "north": "south"})
    (_, suspend), (_, resume) = steps(section(doc, "Pause"))
    if pause == "scaled":
        cluster.run("kubectl scale deployment/south --replicas=0")
    elif pause == "documented":
        cluster.run(f"{suspend},gpu.count=1; kubectl cordon gpu")
        assert cluster.roll_out("south-serving") == [node]
        until(lambda: cluster.nodes_of("south") == [node], "the end of the agent", interval=0.3)
        (server,) = cluster.pods("south")
        assert cluster.evict(server)
        until(lambda: len(cluster.pods("south")) == 2, "the replacement", interval=0.3)
        cluster.roll_out("south-serving")
        cluster.run("kubectl uncordon gpu")

    def has_tried_new_server():
        cluster.nodes_of("south-serving")
        return any(pod["status"].get("conditions") for pod in cluster.pods("south-serving") if uid(pod) != old_server)

    (old_server,) = map(uid, cluster.pods("south-serving"))
    cluster.run(f"{resume},gpu.count=1")
    until(has_tried_new_server, "the scheduler, while the old agent is still stopping", interval=0.3)
    assert set(cluster.nodes_of("south-serving")) <= {"", "gpu"}
    until(lambda: cluster.nodes_of("south") == ["gpu"] * 2, "both Pods on the GPU node", interval=0.3)


def test_added_server_starts_beside_the_agent(cluster):
    cluster.run(f"helm install south charts/agent --set {HOSPITAL_WITH_SERVER},serving.enabled=false")
    cluster.roll_out("south")
    cluster.run("helm upgrade south charts/agent --reset-then-reuse-values --set serving.enabled=true")
    until(lambda: len(nodes := {*cluster.nodes_of("south")}) == 1 and all(nodes), "one node", interval=0.3)
    (node,) = cluster.roll_out("south-serving")
    until(lambda: cluster.nodes_of("south") == [node] * 2, "no other Pod", interval=0.3)
