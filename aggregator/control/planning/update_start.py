"""Why and when an update begins.

The reasons come from comparing the newest merge with the vectors that there are now. Top-ups and late retrained
vectors are no reason.
"""

import json
from datetime import datetime, timedelta

from aggregator.control.planning.merges import with_new_data
from aggregator.control.planning.policy_state import PolicyState
from aggregator.resources.common import discard_future
from aggregator.resources.update import Choices, NextUpdate, Outcome, StepName, UpdateReason, UpdateStatus
from aggregator.resources.vector import QUARANTINED
from aggregator.resources.version import ModelVersion, Phase


def reason_to_begin(state: PolicyState, now: datetime) -> UpdateReason | None:
    """Return why an update begins now, after the last one or in place of the running one."""
    update = state.update
    if update and update.is_running:
        return _reason_to_restart(state, update)
    if not (state.first_vectors or state.newest_merge):
        return None
    due = next_update(state, now)
    return None if due.reason is UpdateReason.NEW_DATA and due.not_before else due.reason


def next_update(state: PolicyState, now: datetime) -> NextUpdate:
    """Say why another update is due, and when new data may begin it."""
    update = state.update
    if update is None:
        return NextUpdate(reason=reason_to_merge(state))
    interval = timedelta(seconds=state.policy.spec.trigger.min_interval_seconds or 0)
    not_before = discard_future(update.started_at, now) + interval
    failed = state.by_name.get(update.failed_version) if update.outcome is Outcome.FAILED else None
    would_fail_again = failed and _has_same_data(state, failed) and not _has_admin_acted(state)
    reason = None if update.is_running or would_fail_again else reason_to_merge(state)
    return NextUpdate(reason=reason, not_before=not_before if interval and now < not_before else None)


def reason_to_merge(state: PolicyState) -> UpdateReason | None:
    """Return the most urgent reason why the newest merge is not the model that the policy should have."""
    newest = state.newest_merge
    if state.base is None or state.base.is_retired:
        return None
    if _has_admin_acted(state):
        return UpdateReason.ADMIN_ACTION
    if newest is None:
        return UpdateReason.NEW_BASE_MODEL if state.merges else UpdateReason.FIRST_MODEL
    if reason := _why_unusable(newest):
        return reason
    if state.erasure_deadline(newest):
        return UpdateReason.ERASURE
    accounted_for = {vector.name for vector in state.vectors if vector.is_usable or vector.status.erased_at}
    if any(entry.data_vector not in accounted_for for entry in newest.summed_inputs):
        return UpdateReason.INPUT_LOST
    if state.first_vectors.keys() - newest.hospitals:
        return UpdateReason.JOINING_HOSPITAL
    if not newest.status.is_last:  # its update has lost its record, or its last model was deleted
        return UpdateReason.ADMIN_ACTION
    if newest.spec.method != state.method:  # the merge that should have applied it did not finish
        return UpdateReason.ADMIN_ACTION
    return UpdateReason.NEW_DATA if with_new_data(state, newest) else None


def admin_choices(state: PolicyState) -> Choices:
    spec = state.policy.spec
    minimums = (state.cohort_size, spec.trigger.min_hospitals, spec.generations.min_hospitals)
    accepted = (vector for vector in state.vectors.usable if vector.spec.accepted)
    return Choices(
        settings=json.dumps([state.method.model_dump(), spec.generations.most, *minimums], sort_keys=True),
        accepted=tuple(sorted(vector.name for vector in accepted if vector.condition(QUARANTINED).reason)),
    )


def _reason_to_restart(state: PolicyState, update: UpdateStatus) -> UpdateReason | None:
    """Return why the model of a running update is no longer wanted. Collecting simply adapts, until it merges."""
    if update.step is StepName.COLLECTING and not update.pending_version:
        return None
    if _has_admin_acted(state):
        return UpdateReason.ADMIN_ACTION
    if update.version is None:
        return None
    version = state.by_name.get(update.version)
    if version is None:
        return UpdateReason.ADMIN_ACTION
    return _why_unusable(version) or (UpdateReason.ERASURE if _has_urgent_erasure(state, version) else None)


def _has_urgent_erasure(state: PolicyState, version: ModelVersion) -> bool:
    """Whether a running update's merge holds listed uploads, and no earlier deadline depends on that update.

    Without that exception, a series of erasures would let no update finish.
    """
    deadline = state.erasure_deadline(version)
    served_until = state.erasure_deadline(state.newest_passed)
    return deadline is not None and not (served_until and served_until < deadline)


def _why_unusable(version: ModelVersion) -> UpdateReason | None:
    if version.status.phase is Phase.READY:
        return None
    return UpdateReason.WITHDRAWAL if version.status.phase is Phase.REVOKED else UpdateReason.INPUT_LOST


def _has_admin_acted(state: PolicyState) -> bool:
    """Whether, since the last merge began, the settings have changed, a vector was accepted or a failure deleted."""
    update = state.update
    if update is None or update.choices is None:
        return False
    choices = admin_choices(state)
    has_deleted_failure = update.failed_version is not None and update.failed_version not in state.by_name
    has_accepted_vector = not set(choices.accepted).issubset(update.choices.accepted)
    return has_deleted_failure or has_accepted_vector or choices.settings != update.choices.settings


def _has_same_data(state: PolicyState, version: ModelVersion) -> bool:
    return state.first_vectors.keys() == set(version.hospitals) and not with_new_data(state, version)
