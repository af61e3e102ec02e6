"""The state of a custom resource, done or not, as Helm 4 and Flux see it."""

from typing import Any, Literal

Result = Literal["Current", "InProgress", "Failed"]


def kstatus(resource: dict[str, Any]) -> Result:
    """Apply the generic rules of sigs.k8s.io/cli-utils/pkg/kstatus, which hold for custom resources."""
    status = resource.get("status", {})
    generation = resource["metadata"].get("generation")
    if status.get("observedGeneration", generation) != generation:
        return "InProgress"
    conditions = {condition["type"]: condition["status"] for condition in status.get("conditions", ())}
    if conditions.get("Reconciling") == "True":
        return "InProgress"
    if conditions.get("Stalled") == "True":
        return "Failed"
    return "Current" if conditions.get("Ready", "True") == "True" else "InProgress"
