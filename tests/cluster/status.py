"""The status that a kubelet reports for a Pod with one container."""

from datetime import UTC, datetime
from typing import Any

Object = dict[str, Any]


def pod_status(
    pod: Object, phase: str, state: Object, *, ready: bool, lost: bool = False, mounted: bool = True
) -> Object:
    """Build a Pod's status.

    Args:
        state: The container's state: an object with "waiting", "running" or "terminated".
        lost: Whether the Pod's node was lost.
        mounted: Whether the Pod's volumes are mounted.
    """
    container = pod["spec"]["containers"][0]
    conditions = [
        _condition("PodScheduled", True),
        _condition("PodReadyToStartContainers", mounted),
        _condition("Initialized", True),
        _condition("ContainersReady", ready),
        _condition("Ready", ready),
    ]
    if lost:
        conditions.append(_condition("DisruptionTarget", True) | {"reason": "DeletionByTaintManager"})
    container_status = {
        "name": container["name"],
        "image": container["image"],
        "imageID": "",
        "ready": ready,
        "started": ready,
        "restartCount": 0,
        "state": state,
    }
    return {
        "phase": phase,
        "startTime": pod["status"].get("startTime") or now(),
        "conditions": conditions,
        "containerStatuses": [container_status],
    }


def waiting_reason(pod: Object) -> str | None:
    """Return the `waiting.reason` of a Pod's container, if any."""
    for container in pod["status"].get("containerStatuses", []):
        reason: str | None = container["state"].get("waiting", {}).get("reason")
        return reason
    return None


def now() -> str:
    """Return the current time as a Kubernetes timestamp."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _condition(kind: str, is_true: bool) -> Object:
    return {"type": kind, "status": "True" if is_true else "False", "lastTransitionTime": now()}
