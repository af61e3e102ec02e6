"""The Jobs' way to the store: they follow its volume, and say what keeps them from it."""

from __future__ import annotations

import json
from typing import Any

from aggregator.cluster.job_manifests import JobDefaults, merge_job
from aggregator.resources.policy import JobSettings
from tests.aggregator.samples import policy, vector, version
from tests.charts.rendering import AGGREGATOR, environment, find, pod_of, render
from tests.cluster.aggregation import Namespace


def test_operator_and_jobs_go_to_the_node_with_the_volume_if_only_one_can_mount_it(helm, space, nodes):
    def put(name: str, pod: dict[str, Any]) -> str:
        """Makes a Pod, and says where the scheduler puts it."""
        spec = {"restartPolicy": "Never", **pod["spec"], "schedulerName": nodes}
        metadata = {"name": name, "labels": pod["metadata"]["labels"]}
        space.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        return str(space.until(lambda: space.get(f"pods/{name}")["spec"].get("nodeName")))

    for site, mode, node in (("one", "ReadWriteOnce", "small"), ("many", "ReadWriteMany", "large")):
        objects = render(helm, "aggregator", {**AGGREGATOR, "store": {"accessModes": [mode]}}, release=site)
        provide(space, f"{site}-store", mode)
        for each in (each for each in objects if each["kind"] == "ServiceAccount"):
            space.apply({**each, "metadata": {**each["metadata"], "namespace": space.name}})
        receiver, operator = (
            pod_of(find(objects, "Deployment", f"{site}-{part}")) for part in ("receiver", "operator")
        )
        assert receiver
        assert operator
        receiver["spec"]["nodeSelector"] = {"kubernetes.io/hostname": "small"}
        assert put(f"{site}-receiver", receiver) == "small"
        assert put(f"{site}-operator", operator) == node
        more = json.loads(environment(operator)["DATAVECTOR_OPERATOR_JOB_POD"])
        defaults = JobDefaults("image", f"{site}-store", f"{site}-job", more)
        job = merge_job(version(policy(), vector("north")), JobSettings(), defaults)
        assert put(f"{site}-job", job["spec"]["template"]) == node
        for each in space.items("pods"):  # a scheduler likes to put a site's Pods beside another's
            space.delete(f"pods/{each['metadata']['name']}", grace_seconds=0)


def provide(space: Namespace, claim: str, mode: str) -> None:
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
