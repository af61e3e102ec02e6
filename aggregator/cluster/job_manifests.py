"""Pure functions that build the Kubernetes manifests of merge Jobs.

A merge Job runs `aggregator.job` to build one version.

Tests: tests/aggregator/cluster/test_jobs.py, tests/aggregator/cluster/test_volume_affinity.py.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from aggregator.cluster.api_client import Object
from aggregator.cluster.job_resources import job_resources
from aggregator.resources.common import API_VERSION, GROUP
from aggregator.resources.policy import JobSettings
from aggregator.resources.version import ModelVersion
from datavector.utils.fs import canonical_json

MANAGED_BY = "app.kubernetes.io/managed-by"
MANAGED_LABELS = {MANAGED_BY: "datavector"}
VERSION_LABEL = f"{GROUP}/version"  # the ModelVersion that a Job builds
TEMPLATE_ANNOTATION = f"{GROUP}/template"  # digest of the Pod template, to detect changed settings
STORE_LABELS = {f"{GROUP}/store": "true"}  # marks Pods that mount the store; the chart keeps them on one node
JOB_LABELS = {**MANAGED_LABELS, **STORE_LABELS, "app.kubernetes.io/name": "datavector-job"}
# Jobs need no network. A service mesh's proxy would outlive the Job's container, and so keep the Pod from ending.
NO_ISTIO_LABELS = {"sidecar.istio.io/inject": "false"}
NO_LINKERD_ANNOTATIONS = {"linkerd.io/inject": "disabled"}
CONTAINER_NAME = "job"
STORE_MOUNT_PATH = "/store"
TERMINATION_LOG = "/dev/termination-log"
USER_ID = 10001  # not root

MAX_JOB_NAME_LENGTH = 63  # a Job's name becomes a label value of its Pods


@dataclass(frozen=True)
class JobDefaults:
    """Operator-wide settings for merge Jobs, which a policy's `job` section supplements.

    Attributes:
        image: used if the policy names none.
        claim: PersistentVolumeClaim of the store.
        service_account: the Pods' service account; its token is not mounted.
        pod: extra Pod spec fields, such as affinity. The policy's tolerations are appended to any given here.
    """

    image: str
    claim: str
    service_account: str = "default"
    pod: Mapping[str, Any] = field(default_factory=dict)


def job_name(version: str) -> str:
    """Return the Job name for a version: the same name, or if that is too long, a prefix of it plus a hash."""
    if len(version) <= MAX_JOB_NAME_LENGTH:
        return version
    digest = hashlib.sha256(version.encode()).hexdigest()[:10]
    return f"{version[: MAX_JOB_NAME_LENGTH - 11].rstrip('.-')}-{digest}"  # 11: the hyphen and the digest


def merge_job(version: ModelVersion, settings: JobSettings, defaults: JobDefaults, weight_bytes: int = 0) -> Object:
    """Build the Job that creates a model version, owned by that version, with restricted security and no API token.

    Exit codes 1 and 2 mean bad input and fail the Job immediately. A disrupted Pod, such as one lost with its node, is
    replaced without counting as a failure. Other failures count towards the backoff limit.

    Args:
        weight_bytes: size of the base model's weights, which determines the default memory; 0 if unknown.
    """
    labels = {**JOB_LABELS, VERSION_LABEL: version.name}
    metadata = {"labels": {**labels, **NO_ISTIO_LABELS}, "annotations": NO_LINKERD_ANNOTATIONS}
    template = {"metadata": metadata, "spec": _pod_spec(version, settings, defaults, weight_bytes)}
    digest = hashlib.sha256(canonical_json(template)).hexdigest()
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "name": job_name(version.name),
            "labels": labels,
            "annotations": {TEMPLATE_ANNOTATION: digest},
            "ownerReferences": [
                {
                    "apiVersion": f"{GROUP}/{API_VERSION}",
                    "kind": version.kind_name,
                    "name": version.name,
                    "uid": version.metadata.uid,
                    "controller": True,
                    "blockOwnerDeletion": False,
                }
            ],
        },
        "spec": {
            "backoffLimit": settings.backoff_limit,
            "ttlSecondsAfterFinished": settings.ttl_seconds_after_finished,
            "podReplacementPolicy": "Failed",  # never two Pods of a Job at once
            "podFailurePolicy": {
                "rules": [
                    {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
                    {
                        "action": "FailJob",
                        "onExitCodes": {"containerName": CONTAINER_NAME, "operator": "In", "values": [1, 2]},
                    },
                ]
            },
            "template": template,
        },
    }


def _pod_spec(version: ModelVersion, settings: JobSettings, defaults: JobDefaults, weight_bytes: int) -> dict[str, Any]:
    container = {
        "name": CONTAINER_NAME,
        "image": settings.image or defaults.image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["python", "-P", "-m", "aggregator.job"],
        "args": [f"--termination-log={TERMINATION_LOG}", STORE_MOUNT_PATH, version.name],
        "env": [{"name": "HOME", "value": "/tmp"}],  # noqa: S108  an emptyDir
        "resources": job_resources(settings.resources, weight_bytes).model_dump(),
        "terminationMessagePath": TERMINATION_LOG,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [{"name": "store", "mountPath": STORE_MOUNT_PATH}, {"name": "tmp", "mountPath": "/tmp"}],  # noqa: S108
    }
    tolerations = [toleration.model_dump(by_alias=True, exclude_none=True) for toleration in settings.tolerations]
    pod: dict[str, Any] = {
        "restartPolicy": "Never",
        "serviceAccountName": defaults.service_account,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": USER_ID,
            "runAsGroup": USER_ID,
            "fsGroup": USER_ID,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        **defaults.pod,
        "nodeSelector": settings.node_selector,
        "tolerations": [*defaults.pod.get("tolerations", ()), *tolerations],
        "imagePullSecrets": [{"name": name} for name in settings.image_pull_secrets],
        "containers": [container],
        "volumes": [
            {"name": "store", "persistentVolumeClaim": {"claimName": defaults.claim}},
            {"name": "tmp", "emptyDir": {}},
        ],
    }
    if settings.priority_class_name:
        pod["priorityClassName"] = settings.priority_class_name
    return pod
