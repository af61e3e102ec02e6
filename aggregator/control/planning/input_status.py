"""Computes the status of DataVector and BaseModel resources. The planner reads it to know what can be merged.

Functions named `with_...` and `mark_...` return a changed copy of a resource, and save nothing.

Tests: tests/aggregator/control/status/test_policy_status.py, tests/aggregator/control/planning/test_revocation.py.
"""

from datetime import datetime
from typing import Any

from aggregator.resources.base_model import BaseModelResource
from aggregator.resources.common import ConditionChanges, Resource, not_ready_conditions, ready_conditions
from aggregator.resources.vector import QUARANTINED, DataVector
from datavector.artifacts.base_model import BaseModelFolder

# Values for the `reason` field of a DataVector's Ready condition.
START_REVOKED = "StartRevoked"  # the merged model from which this vector was trained has been revoked
REPLACED = "Replaced"

ERASED: ConditionChanges = {"Erased": ("True", "Erased", "")}
QUARANTINE_REMEDY = "accept it with spec.accepted: true, or withdraw it"


def with_base_model_status(base: BaseModelResource, *, available: bool, now: datetime) -> BaseModelResource:
    """Return the BaseModel resource with a status that says whether its files are `available` in the store."""
    if available:
        return base.with_status({"Available": ("True", "InStore", "")}, now)
    message = f"the store has no {base.spec.artifact_digest}; import it: datavector base import DIR --store STORE"
    return base.with_status({"Available": ("False", "NotInStore", message)}, now)


def with_vector_status(
    vector: DataVector,
    base: BaseModelFolder | None,
    file_size: int | None,
    merged_in: tuple[str, ...] | None,
    now: datetime,
) -> DataVector:
    """Return a copy of the vector with an up-to-date status.

    The status says whether the vector is withdrawn, stored or quarantined, and which merged models contain it.

    Args:
        base: The vector's base model; None if it is missing from the store.
        file_size: The size in bytes of the vector's file; None if there is no file.
        merged_in: The names of the Ready ModelVersions that contain the vector; None if there are none.
    """
    status = vector.status
    changes: dict[str, Any] = {"merged_in": merged_in}
    if not vector.has_consent and status.withdrawn_at is None:
        changes["withdrawn_at"] = now
    file_problem = _file_problem_conditions(vector, base, file_size)
    if status.stored_at is None and status.erased_at is None and not file_problem:
        changes["stored_at"] = vector.metadata.creation_timestamp or now
    if file_size is None and status.erased_at is None:
        changes["stored_at"] = None
    if status.erased_at or not vector.has_consent:
        conditions = _terminal_conditions(vector)
    elif file_problem:
        conditions = file_problem
    elif vector.quarantine_reason:
        conditions = _quarantine_conditions(vector.quarantine_reason)
    else:
        conditions = ready_conditions("Stored", f"{file_size} bytes")
    return vector.with_status(conditions, now, **changes)


def _file_problem_conditions(
    vector: DataVector, base: BaseModelFolder | None, file_size: int | None
) -> ConditionChanges:
    """Return status conditions that report a missing base model, a missing file or a wrong file size; {} if none."""
    spec = vector.spec
    if base is None:
        message = f"the store has no base model {spec.base_model_ref}: import it, or delete this resource"
        return not_ready_conditions("BaseModelMissing", message)
    if file_size is None:
        message = "the vector's file is not in the store: let the hospital send it, or delete this resource"
        return not_ready_conditions("FileMissing", message)
    if not file_size == spec.artifact.size == base.vector_layout.size:
        message = (
            f"the file has {file_size} bytes, the spec says {spec.artifact.size}, and the base model needs "
            f"{base.vector_layout.size}; delete this resource"
        )
        return not_ready_conditions("WrongSize", message, stalled=True)
    return {}


def mark_quarantined(vector: DataVector, reason: str, now: datetime) -> DataVector:
    """Return a copy of the vector that is marked as quarantined."""
    return vector.with_status({QUARANTINED: ("True", "OutOfLine", reason), **_quarantine_conditions(reason)}, now)


def _quarantine_conditions(reason: str) -> ConditionChanges:
    return not_ready_conditions(QUARANTINED, f"{reason}; {QUARANTINE_REMEDY}", stalled=True)


def mark_erased(vector: DataVector, now: datetime, *, revoked_start: str | None = None) -> DataVector:
    """Return a copy of the vector whose status says that its file was deleted, and why.

    Args:
        revoked_start: The name of the merged model from which the vector was trained, if that model's revocation is the
            reason for the deletion. None if the vector itself was withdrawn or replaced.
    """
    conditions = _terminal_conditions(vector)
    if vector.has_consent and revoked_start:
        message = f"it was trained from {revoked_start}, which is revoked; its hospital retrains from the next model"
        conditions = not_ready_conditions(START_REVOKED, message, stalled=True)
    return vector.with_status({**ERASED, **conditions}, now, erased_at=now)


def is_erased_as_replaced(vector: DataVector) -> bool:
    """Whether a vector's file was deleted only because its hospital had sent a newer vector."""
    return bool(vector.status.erased_at) and vector.has_consent and vector.condition("Ready").reason == REPLACED


def mark_restored(vector: DataVector, now: datetime) -> DataVector:
    """Return a copy of a deleted vector, marked as stored again because its file was restored from a backup.

    A vector that was quarantined before its deletion stays quarantined.
    """
    restored = vector.with_status(dict.fromkeys(ERASED), now, erased_at=None)
    if vector.quarantine_reason:
        return restored.with_status(_quarantine_conditions(vector.quarantine_reason), now)
    return restored.with_status(ready_conditions("Stored", f"{vector.spec.artifact.size} bytes"), now)


def _terminal_conditions(vector: DataVector) -> ConditionChanges:
    """Return the conditions that say why a withdrawn or deleted vector will never be merged again."""
    if not vector.has_consent:
        withdrawn = not_ready_conditions("Withdrawn", "it was withdrawn", stalled=True)
        # Write an existing Erased condition again, to refresh its `observedGeneration`. The withdrawal has changed the
        # spec, and `kubectl wait` ignores conditions that are older than `metadata.generation`.
        return {**ERASED, **withdrawn} if vector.status.erased_at else withdrawn
    ready = vector.condition("Ready")
    if ready.reason == START_REVOKED:
        return not_ready_conditions(START_REVOKED, ready.message, stalled=True)
    return not_ready_conditions(REPLACED, "the hospital has sent a newer one", stalled=True)


def is_status_current(vector: DataVector) -> bool:
    """Whether a vector's status already reflects its current spec, so that it need not be computed again.

    Always False while the status reports a missing base model, or a missing or wrongly sized file. Those problems can
    go away without a change of the spec.
    """
    ready = vector.condition("Ready")
    if not ready.reason or ready.observed_generation != vector.metadata.generation:
        return False
    if ready.reason == QUARANTINED and not vector.quarantine_reason:  # an administrator has accepted the vector
        return False
    if ready.reason in ("BaseModelMissing", "FileMissing", "WrongSize"):
        return False
    return vector.has_consent or vector.status.withdrawn_at is not None


def same_readiness(old: Resource, new: Resource) -> bool:
    """Whether a resource's Ready condition has the same status and reason before and after a change."""
    old_ready = old.condition("Ready")
    new_ready = new.condition("Ready")
    return bool(old_ready.reason) and (old_ready.status, old_ready.reason) == (new_ready.status, new_ready.reason)
