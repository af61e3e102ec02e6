"""Merge Jobs in Kubernetes: their manifests and resources, and which of them count as running."""

from pathlib import Path
from typing import Any

import pytest

from aggregator.cluster.api_client import JOBS, PODS
from aggregator.cluster.job_manifests import JobDefaults, merge_job
from aggregator.cluster.job_resources import MIB, job_resources
from aggregator.cluster.jobs import ClusterJobs
from aggregator.cluster.metrics import OperatorMetrics
from aggregator.cluster.registry import ClusterRegistry
from aggregator.control.planning.versions import reset_to_pending
from aggregator.resources.policy import JobSettings, Resources
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store
from tests.aggregator.samples import at, policy, vector, version

IMAGE_PULL_FAILURE = {"name": "job", "state": {"waiting": {"reason": "ImagePullBackOff"}}}
CREATED = {"creationTimestamp": "2030-01-01T00:00:00Z"}


def make_jobs(folder: Path, model_version: ModelVersion, pod: dict[str, Any], **metadata: str) -> ClusterJobs:
    """Return a job runner that has observed one Job for this version, created with older settings.

    Args:
        pod: the status of its Pod.
        metadata: of its Pod.
    """
    registry = ClusterRegistry(None)
    defaults = JobDefaults("new-image", "store")
    for resource in (policy(), model_version):
        content = resource.dump()
        content["metadata"] |= {"uid": "u", "resourceVersion": "1"}
        registry.caches[type(resource)].observe(content)
    jobs = ClusterJobs(None, registry, Store(folder), defaults, OperatorMetrics())
    job = merge_job(registry.versions()[0], JobSettings(image="old-image"), defaults)
    job["metadata"] |= {"uid": "j", "resourceVersion": "2", **CREATED}
    metadata |= {"name": "p", "uid": "p", "resourceVersion": "3", "ownerReferences": [{"uid": "j"}], **CREATED}
    jobs.observe(JOBS, job)
    spec = {"containers": [{"image": "old-image"}], "nodeName": "worker-1"}
    jobs.observe(PODS, {"metadata": metadata, "spec": spec, "status": pod})
    return jobs


@pytest.mark.parametrize(("phase", "running"), [(Phase.PENDING, False), (Phase.REVOKED, True), (Phase.FAILED, True)])
def test_stuck_job_with_outdated_settings_is_replaced_only_if_version_is_pending(tmp_path, phase, running):
    model_version = version(policy(), vector("north"), vector("south"), phase=phase)
    jobs = make_jobs(tmp_path, model_version, {"containerStatuses": [IMAGE_PULL_FAILURE]})
    assert jobs.running() == ({model_version.name} if running else frozenset())


def test_pod_stuck_terminating_reports_node_lost(tmp_path):
    model_version = version(policy(), vector("north"))
    jobs = make_jobs(tmp_path, model_version, {"phase": "Running"}, deletionTimestamp="2020-01-01T00:00:00Z")
    ((reason, message),) = jobs.troubles().values()
    assert reason == "NodeLost"
    assert message.endswith("kubectl delete node worker-1")


def test_job_pod_combines_chart_and_policy_settings():
    batch, special = ({"key": key, "operator": "Exists"} for key in ("batch", "special"))
    chart = {"securityContext": {"runAsNonRoot": True}, "affinity": {"podAffinity": {}}, "tolerations": [batch]}
    settings = JobSettings.model_validate({"tolerations": [special], "nodeSelector": {"pool": "a"}})
    job = merge_job(version(policy(), vector("north")), settings, JobDefaults("image", "store", pod=chart))
    pod = job["spec"]["template"]["spec"]
    assert pod.items() >= {**chart, "tolerations": [batch, special], "nodeSelector": {"pool": "a"}}.items()


SMALL, VIT_B = 84 * MIB, 327 * MIB  # weights of base models


@pytest.mark.parametrize(
    ("configured", "weight_bytes", "cpu", "memory", "limits"),
    [
        ({}, SMALL, "500m", "1Gi", {"memory": "4Gi"}),
        ({}, VIT_B, "500m", "2304Mi", {"memory": "4608Mi"}),
        ({"limits": {"memory": "6Gi"}}, SMALL, "500m", "1Gi", {"memory": "6Gi"}),
        ({"limits": {"memory": "300M", "cpu": 0.25}}, SMALL, "0.25", "300M", {"memory": "300M", "cpu": "0.25"}),
        ({"requests": {"memory": "5Gi", "cpu": 2}}, SMALL, "2", "5Gi", {"memory": "10Gi"}),
        ({"requests": {"memory": "1Gi"}}, VIT_B, "500m", "1Gi", {"memory": "4608Mi"}),
    ],
)
def test_job_resources_come_from_policy_with_defaults_scaled_to_base_model(
    configured, weight_bytes, cpu, memory, limits
):
    resources = job_resources(Resources.model_validate(configured), weight_bytes)
    assert resources.requests == {"cpu": cpu, "memory": memory, "ephemeral-storage": "256Mi"}
    assert resources.limits == limits


def test_job_memory_request_scales_with_stored_base_weights(tmp_path):
    model_version = version(policy(), vector("north"))
    jobs = make_jobs(tmp_path, model_version, {})
    weights = tmp_path / "bases" / model_version.spec.base_model_ref.removeprefix("sha256:") / "base.safetensors"
    weights.parent.mkdir()
    with weights.open("wb") as sparse:
        sparse.truncate(VIT_B)
    (container,) = jobs._manifest(model_version)["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["requests"]["memory"] == "2304Mi"


def test_merge_pods_disable_service_mesh_sidecar_injection():
    job = merge_job(version(policy(), vector("north")), JobSettings(), JobDefaults("image", "store"))
    metadata = job["spec"]["template"]["metadata"]
    assert metadata["labels"]["sidecar.istio.io/inject"] == "false"
    assert metadata["annotations"]["linkerd.io/inject"] == "disabled"


@pytest.mark.parametrize(
    ("pending_since", "is_rebuilt", "is_failure"), [(0, False, True), (120, False, False), (0, True, False)]
)
def test_completed_job_without_report_fails_unless_it_predates_the_rebuild(
    tmp_path, pending_since, is_rebuilt, is_failure
):
    pending = version(policy(), vector("north"), vector("south"), at=pending_since)
    if is_rebuilt:  # without ever being Ready, as when a quarantined vector is accepted
        pending = reset_to_pending(pending.with_phase(Phase.SUPERSEDED, now=at(61)), at(120))
    jobs = make_jobs(tmp_path, pending, {"phase": "Succeeded"})
    owned = pending.model_copy(update={"metadata": pending.metadata.model_copy(update={"uid": "u"})})
    job = merge_job(owned, JobSettings(), jobs.defaults)
    job["metadata"] |= {"uid": "j", "resourceVersion": "4", **CREATED}
    complete = {"type": "Complete", "status": "True", "lastTransitionTime": "2030-01-01T00:01:00Z"}
    jobs.observe(JOBS, job | {"status": {"conditions": [complete]}})
    assert (pending.name in jobs.failures()) == is_failure
