"""Scheduling of the operator and the merge Jobs next to the store's volume."""

import json
from typing import Any

from aggregator.cluster.job_manifests import JobDefaults, merge_job
from aggregator.resources.policy import JobSettings
from tests.aggregator.samples import policy, vector, version
from tests.charts.rendering import AGGREGATOR, environment, find, pod_of, render
from tests.cluster.aggregation import Namespace


def test_operator_and_jobs_run_on_receiver_node_only_for_read_write_once_volume(helm, space, nodes):
    def schedule(name: str, pod: dict[str, Any]) -> str:
        """Create a Pod, and return the node that the scheduler chooses."""
        spec = {"restartPolicy": "Never", **pod["spec"], "schedulerName": nodes}
        metadata = {"name": name, "labels": pod["metadata"]["labels"]}
        space.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        return str(space.until(lambda: space.get(f"pods/{name}")["spec"].get("nodeName")))

    for release, mode, node in (("one", "ReadWriteOnce", "small"), ("many", "ReadWriteMany", "large")):
        objects = render(helm, "aggregator", {**AGGREGATOR, "store": {"accessModes": [mode]}}, release=release)
        create_bound_claim(space, f"{release}-store", mode)
        for account in (account for account in objects if account["kind"] == "ServiceAccount"):
            space.apply({**account, "metadata": {**account["metadata"], "namespace": space.name}})
        receiver, operator = (
            pod_of(find(objects, "Deployment", f"{release}-{part}")) for part in ("receiver", "operator")
        )
        assert receiver
        assert operator
        receiver["spec"]["nodeSelector"] = {"kubernetes.io/hostname": "small"}
        assert schedule(f"{release}-receiver", receiver) == "small"
        assert schedule(f"{release}-operator", operator) == node
        job_pod = json.loads(environment(operator)["DATAVECTOR_OPERATOR_JOB_POD"])
        defaults = JobDefaults("image", f"{release}-store", f"{release}-job", job_pod)
        job = merge_job(version(policy(), vector("north")), JobSettings(), defaults)
        assert schedule(f"{release}-job", job["spec"]["template"]) == node
        for running_pod in space.items("pods"):  # leftover Pods would attract those of the next release
            space.delete(f"pods/{running_pod['metadata']['name']}", grace_seconds=0)


def create_bound_claim(space: Namespace, claim: str, mode: str) -> None:
    """A bound claim, as a volume's controller makes it."""
    name = f"{space.name}-{claim}"
    size = {"storage": "1Gi"}
    reference = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": claim, "namespace": space.name}
    bound = {"name": claim, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
    spec = {"accessModes": [mode], "storageClassName": ""}
    volume = {**spec, "capacity": size, "hostPath": {"path": "/volume"}, "claimRef": reference}
    space.apply(
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": volume},
        {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": bound,
            "spec": {**spec, "resources": {"requests": size}, "volumeName": name},
        },
    )
    space.patch(f"persistentvolumeclaims/{claim}", {"status": {"phase": "Bound"}}, part="status")
