"""Reads the resources that any released DataVector has stored, so that no other code asks how old a resource is.

`store.migrations` rewrites files and SQLite rows with `decode`. Kubernetes objects stay as they are, and the operator
decodes each one that it reads. The CRDs must therefore keep the fields that are read here: see `STORED_FIELDS` in
tests/tools/check_crds.py.

Tests: tests/aggregator/resources/test_legacy_resources.py.
"""

from typing import Any

from aggregator.resources.common import UNIX_EPOCH, Resource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.update import Outcome, StepName, UpdateReason
from aggregator.resources.vector import DataVector
from aggregator.resources.version import SERVED, TERMINAL_PHASES, ModelVersion, Phase

Json = dict[str, Any]

# Up to 0.13.0, the API server stored this default as `job.resources` of every MergePolicy.
STORED_JOB_DEFAULT = {
    "requests": {"cpu": "500m", "memory": "1Gi", "ephemeral-storage": "256Mi"},
    "limits": {"memory": "4Gi"},
}


def decode[ResourceT: Resource](kind: type[ResourceT], content: Json) -> ResourceT:
    """Parse a stored resource. Fields that no longer exist are dropped.

    Raises:
        pydantic.ValidationError: A field has an invalid value.
    """
    spec = dict(content.get("spec", {}))
    status = dict(content.get("status") or {})
    if kind is DataVector and spec.get("released"):  # the former name of `accepted`
        spec["accepted"] = True
    if kind is MergePolicy:
        if spec.get("job", {}).get("resources") == STORED_JOB_DEFAULT:
            spec["job"] = {**spec["job"], "resources": None}
        if status.get("update") and not status["update"].get("baseModelRef"):  # up to 0.22.0
            status["update"] = _ended_update(status["update"])
    if kind is ModelVersion:
        if not spec.get("body"):  # only the first release (commit 609bb02) wrote none
            spec["body"] = spec.get("inputsHash")
            status = _upgrade_first_status(status)
        status.setdefault("last", _was_last_model(status))  # up to 0.22.0
    return kind.parse({**content, "spec": spec, "status": status}, unknown="ignore")


def _ended_update(stored: Json) -> Json:
    """End an update whose base model is now retired. The next update's number follows its own."""
    kept = {key: stored.get(key) for key in ("number", "startedAt", "stepStartedAt")}
    reason = stored["reason"] if stored.get("reason") in [*UpdateReason] else UpdateReason.NEW_DATA
    outcome = stored["outcome"] if stored.get("outcome") in [*Outcome] else Outcome.ABANDONED
    return {**kept, "reason": reason, "step": StepName.ENDED, "outcome": outcome}


def _was_last_model(status: Json) -> bool:
    """Whether a version counts as its update's last model: it has a final head, or was not held back from clients."""
    has_final_head = (status.get("head") or {}).get("kind") == "hospitals"
    conditions = status.get("conditions", ())
    is_held = any(condition["type"] == SERVED and condition["status"] == "False" for condition in conditions)
    return has_final_head or (status.get("phase") == Phase.READY and not is_held)


def _upgrade_first_status(stored: Json) -> Json:
    """Convert the status of a ModelVersion of the first release. Its release stays unchanged."""
    phase = Phase.FAILED if stored.get("phase") == "Rejected" else stored.get("phase")
    if phase not in (Phase.READY, *TERMINAL_PHASES):
        message = "started by an older DataVector"
        stuck = {"type": "Ready", "status": "False", "reason": "OlderVersion", "message": message}
        return {"message": message, "conditions": [{**stuck, "lastTransitionTime": UNIX_EPOCH}]}
    status: Json = {key: stored[key] for key in ("message", "weightsSha256", "readyAt") if key in stored}
    conditions = [condition for condition in stored.get("conditions", ()) if condition["type"] in ("Ready", "Revoked")]
    return {**status, "phase": phase, "conditions": conditions}
