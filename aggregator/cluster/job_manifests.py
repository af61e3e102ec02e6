"""The manifests of merge Jobs: pure functions from objects to JSON data."""

from __future__ import annotations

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
OWN = {MANAGED_BY: "datavector"}
VERSION, TEMPLATE = f"{GROUP}/version", f"{GROUP}/template"
WITH_STORE = {f"{GROUP}/store": "true"}  # Pods that mount the store; the chart keeps them on one node
# Jobs need no network. A service mesh's proxy would outlive the Job's container, and so keep the Pod from ending.
WITHOUT_ISTIO = {"sidecar.istio.io/inject": "false"}  # a label
WITHOUT_LINKERD = {"linkerd.io/inject": "disabled"}  # an annotation
CONTAINER = "job"
MOUNT = "/store"
TERMINATION_LOG = "/dev/termination-log"
USER = 10001

LONGEST_NAME = 63  # of a Job: it becomes a label of its Pods


@dataclass(frozen=True)
class JobDefaults:
    """The operator's settings for Jobs, beside those of a policy.

    Attributes:
        image: used if the policy names none.
        claim: PersistentVolumeClaim of the store.
        service_account: of the Pods; they get no token of it.
        pod: more of the Pods' spec, such as affinity; the policy's tolerations are added to those here.
    """

    image: str
    claim: str
    service_account: str = "default"
    pod: Mapping[str, Any] = field(default_factory=dict)


def job_name(version: str) -> str:
    """The name of a version's Job: the version's own. One over LONGEST_NAME is cut, and gets a digest at its end."""
    if len(version) <= LONGEST_NAME:
        return version
    digest = hashlib.sha256(version.encode()).hexdigest()[:10]
    return f"{version[: LONGEST_NAME - 11].rstrip('.-')}-{digest}"


def merge_job(version: ModelVersion, settings: JobSettings, defaults: JobDefaults, weight_bytes: int = 0) -> Object:
    """The Job that makes a version. The version owns it. Its Pods have restricted security, and no API token.

    Exit codes 1 and 2 tell of a bad input, and end the Job at once. A Pod that was lost with its node does not count.
    Any other failure counts towards the backoff limit.

    Args:
        weight_bytes: size of the base model's weights, from which the default memory follows; 0 if unknown.
    """
    labels = {**OWN, **WITH_STORE, "app.kubernetes.io/name": "datavector-job", VERSION: version.name}
    metadata = {"labels": {**labels, **WITHOUT_ISTIO}, "annotations": WITHOUT_LINKERD}
    template = {"metadata": metadata, "spec": _pod(version, settings, defaults, weight_bytes)}
    digest = hashlib.sha256(canonical_json(template)).hexdigest()
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "name": job_name(version.name),
            "labels": labels,
            "annotations": {TEMPLATE: digest},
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
                        "onExitCodes": {"containerName": CONTAINER, "operator": "In", "values": [1, 2]},
                    },
                ]
            },
            "template": template,
        },
    }


def _pod(version: ModelVersion, settings: JobSettings, defaults: JobDefaults, weight_bytes: int) -> dict[str, Any]:
    container = {
        "name": CONTAINER,
        "image": settings.image or defaults.image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["python", "-P", "-m", "aggregator.job"],
        "args": [f"--termination-log={TERMINATION_LOG}", MOUNT, version.name],
        "env": [{"name": "HOME", "value": "/tmp"}],  # noqa: S108  the Pod's own
        "resources": job_resources(settings.resources, weight_bytes).model_dump(),
        "terminationMessagePath": TERMINATION_LOG,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [{"name": "store", "mountPath": MOUNT}, {"name": "tmp", "mountPath": "/tmp"}],  # noqa: S108
    }
    tolerations = [each.model_dump(by_alias=True, exclude_none=True) for each in settings.tolerations]
    pod: dict[str, Any] = {
        "restartPolicy": "Never",
        "serviceAccountName": defaults.service_account,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": USER,
            "runAsGroup": USER,
            "fsGroup": USER,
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
