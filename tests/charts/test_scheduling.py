"""The charts against Kubernetes' scheduler and controllers, with nodes that only pretend to run Pods."""

import os
import re
import subprocess
from contextlib import ExitStack, closing, suppress

from devcluster.local.control_plane import CONTROLLERS, ControlPlane
from devcluster.processes import Process
from tests.integration.processes import ROOT, until

READY = {"conditions": [{"type": "Ready", "status": "True"}]}
GPU = "nvidia.com/gpu"
WITHDRAWAL_PAGE = (ROOT / "docs/withdrawal.md").read_text()


class SchedulingCluster(ControlPlane):
    def controller_flags(self):
        more = ("deployment-controller", "replicaset-controller", "persistentvolume-binder-controller")
        return (f"--controllers={','.join((*CONTROLLERS, *more))}",)

    def add_node(self, name, *, gpus=0):
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, "pool": name}}
        self.create({"apiVersion": "v1", "kind": "Node", "metadata": metadata})
        allocatable = {"cpu": 16, "memory": "64Gi", "pods": 100, GPU: gpus}
        self.patch(f"nodes/{name}", {"status": {"allocatable": allocatable, **READY}}, part="status")
        self.patch(f"nodes/{name}", {"spec": {"taints": [{"key": GPU, "effect": "NoSchedule"}] * gpus}})
        disk = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"]}
        disk["csi"] = {"driver": "disk.example.org", "volumeHandle": name}
        self.create({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": disk})

    def nodes_of(self, release):
        """Act as the kubelets, and return the node of each of a release's Pods; "" for a Pending one."""
        pods = [pod for pod in self.get("pods")["items"] if pod["metadata"]["name"].startswith(release)]
        for pod in pods:
            name = f"pods/{pod['metadata']['name']}"
            with suppress(Exception):  # it is gone already
                if pod["metadata"].get("deletionTimestamp"):
                    self.delete(name, wait=False, grace_seconds=0)
                elif "nodeName" in pod["spec"] and pod["status"]["phase"] == "Pending":
                    self.patch(name, {"status": {"phase": "Running", **READY}}, part="status")
        return [pod["spec"].get("nodeName", "") for pod in pods]


def test_pods_follow_a_new_node_pool_and_reach_a_tainted_gpu_node(helm, programs, tmp_path):
    with closing(SchedulingCluster(tmp_path / "cluster", programs=programs)) as cluster, ExitStack() as running:
        options = [f"--kubeconfig={cluster.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        options.append("--pod-max-in-unschedulable-pods-duration=1s")  # instead of the five minutes of the manual
        running.callback(Process([str(programs / "kube-scheduler"), *options], tmp_path / "scheduler.log").end)
        path = f"{programs}{os.pathsep}{os.environ['PATH']}"
        environment = {"PATH": path, "HOME": str(tmp_path), "KUBECONFIG": str(cluster.kubeconfig)}

        def run(command):
            subprocess.run(["bash", "-eo", "pipefail", "-c", command], cwd=ROOT, env=environment, check=True)

        cluster.add_node("old")
        cluster.add_node("new")
        cluster.add_node("gpu", gpus=1)
        for pool in ("old", "new"):
            values = f"serving.enabled=true,receiver.nodeSelector.pool={pool}"
            run(f"helm upgrade --install aggregator charts/aggregator --set {values}")
            until(lambda pool=pool: cluster.nodes_of("aggregator") == [pool] * 3, f"Pods on {pool}", interval=0.3)

        agent = "north charts/agent --set aggregator=localhost:1,data.hostPath=/images,gpu.count=1"
        run(f"helm install {agent}")
        until(lambda: cluster.nodes_of("north") == ["gpu"], "the agent on its GPU", interval=0.3)
        (name,) = (pod["metadata"]["name"] for pod in cluster.get("pods")["items"] if pod["spec"]["nodeName"] == "gpu")
        run(f"helm template {agent} --show-only templates/tests/preflight.yaml | kubectl create --filename=-")
        withdrawal = re.search(r"kubectl -n north get pod POD.*?create --filename=-", WITHDRAWAL_PAGE, re.DOTALL)[0]
        run(withdrawal.replace(" -n north", "").replace("POD", name))
        until(lambda: all(cluster.nodes_of("north")), "a node for each Pod", interval=0.3)
        assert cluster.nodes_of("north") == ["gpu"] * 3
        assert cluster.get("pods/north-hand")["spec"]["containers"][0]["resources"] == {}
