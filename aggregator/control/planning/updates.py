"""When an update of a policy's model begins and ends, as a pure function of the policy's state and the time."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from aggregator.control.planning.actions import Action, SaveUpdate
from aggregator.control.planning.founding import wait_start
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.update_steps import current_step, has_timed_out
from aggregator.control.planning.versions import plan_gate
from aggregator.resources.common import MAX_CLOCK_SKEW, UNIX_EPOCH
from aggregator.resources.update import Outcome, UpdateReason
from aggregator.resources.version import ModelVersion, Phase, newest_ready
from aggregator.store.updates import REPAIRS, Stage, Update


def plan_update(state: PolicyState, now: datetime) -> list[Action]:
    """Record how far the update has come. This precedes the policy's other actions, whose inputs it decides."""
    has_inputs = state.base is not None and bool(state.vectors)
    is_paused = state.spec_error or now < state.replay_grace_until
    if is_paused or not has_inputs:
        return []
    recorded = state.update
    changes = []
    for _ in Stage:  # an update can pass through all stages at once
        if (update := _advance(state, now)) is None:
            break
        state = replace(state, update=update)
        changes.append(update)
    return [SaveUpdate(state.policy, recorded, tuple(changes))] if state.update != recorded else []


def _advance(state: PolicyState, now: datetime) -> Update | None:
    """Return the update in its next stage, or None if it stays as it is.

    COLLECTING -> MERGING -> FINISHING -> ENDED. An update that asks nobody for new images begins at MERGING.
    """
    admission = state.admission
    update = admission.update
    if update is None:
        return _begin(state, now)

    # 1. Forget a failed version before the retention deletes it, which would look like a request to retry.
    if update.failed_version:
        may_be_deleted_at = update.ended_at + timedelta(days=state.policy.spec.retention_days) - MAX_CLOCK_SKEW
        if now >= may_be_deleted_at:
            return update.model_copy(update={"failed_version": ""})

    # 2. A withdrawal, an erasure or an administrator's action replaces the update, whose model is no longer wanted.
    start = state.next_start
    if start.interrupts:
        return _begin(state, now)

    # 3. Complete a record of DataVector 0.17, so that later actions of administrators are noticed.
    if update.choices is None:
        return update.model_copy(update={"choices": state.admin_choices})

    # 4. Record the policy's first merge, from which the wait for founders counts.
    if update.number == 1 and state.table.versions and wait_start(update) is None:
        return update.model_copy(update={"first_merged_at": now})

    # 5. Leave the current stage if its work is done.
    merging = update.model_copy(update={"stage": Stage.MERGING})
    match update.stage:
        case Stage.ENDED:
            is_next_due = start.reason and not start.not_before(now)
            return _begin(state, now) if is_next_due else None
        case Stage.MERGING:
            return _close(update, state, now)
        case _ if state.collected_backbone != update.first_backbone:
            return merging  # a first vector was quarantined or lost: merge the rest
        case Stage.COLLECTING:
            have_all_answered = admission.stage is Stage.MERGING
            return merging if have_all_answered or current_step(state, now) is None else None
        case Stage.FINISHING if admission.with_new_data and state.training_plan.takes_corrections(now):
            is_joining = bool(admission.joiners)  # only members' new data count towards the minimum interval
            return merging if is_joining else merging.model_copy(update={"interval_start": now})
        case Stage.FINISHING:
            takes_joiner = admission.joiners and not update.replaces_final_model  # clients get interim models meanwhile
            return merging if takes_joiner else _end(update, state, now)


def _begin(state: PolicyState, now: datetime) -> Update:
    """Return the policy's next update, in its first stage."""
    assert state.base  # noqa: S101  there are vectors
    admission = state.admission
    start = state.next_start
    # Only an update whose model can wait asks for new images: clients have a final one, and nothing is wrong with it.
    is_urgent = start.interrupts or start.is_erasure or start.reason is UpdateReason.INPUT_LOST
    can_wait = admission.has_final_model and not is_urgent
    # A joiner alone is no reason to ask all members for new images, unless their next chance is an interval away.
    has_member_sent_data = bool(admission.with_new_data - admission.joiners)
    asks_members = has_member_sent_data or state.policy.spec.trigger.min_interval_seconds
    update = Update(
        number=1,
        base=state.base.digest,
        reason=start.reason,
        choices=state.admin_choices,
        stage=Stage.COLLECTING if asks_members and can_wait else Stage.MERGING,
        started_at=now,
        replaces_final_model=admission.has_final_model,
        revoked=state.revoked_names,
    )
    previous = state.update
    if previous is None:
        return update
    carried_over = {name: getattr(previous, name) for name in ("first_backbone", "inputs", "members")}
    if is_urgent:  # it begins without notice
        carried_over["follows"] = previous.follows or previous.number
    if start.is_erasure or start.reason in REPAIRS:  # it asks for no new images, which would wait a second interval
        carried_over["interval_start"] = previous.interval_start or previous.started_at
    return update.model_copy(update={**carried_over, "number": previous.number + 1})


def _close(update: Update, state: PolicyState, now: datetime) -> Update | None:
    """Take no further first vectors once their merge has begun."""
    backbone = state.collected_backbone
    begun = (version for version in state.table.versions.values() if version.status.phase is not Phase.SUPERSEDED)
    if not any(version.spec.backbone_id == backbone for version in begun):
        return None
    inputs = {vector.name for vector in state.vectors if vector.status.stored_at}
    changes = {"stage": Stage.FINISHING, "merged_at": now, "first_backbone": backbone, "inputs": frozenset(inputs)}
    newest = state.admission.vectors.newest
    members = frozenset(
        vector.spec.hospital
        for vector in newest
        if not (vector.spec.start or vector.status.erased_at) and vector.has_consent
    )
    return update.model_copy(update={**changes, "members": members, "choices": state.admin_choices})


def _end(update: Update, state: PolicyState, now: datetime) -> Update | None:
    """End the update once clients have got its final model, or it has nothing left to wait for."""
    result = _served_result(update, state)
    is_unfinished = result is None and (current_step(state, now) or plan_gate(state, now))
    if is_unfinished:
        return None
    inputs = {vector.name for vector in state.admission.admitted if vector.status.stored_at}
    inputs |= {
        upload.digest
        for feature_statistics in state.feature_statistics.values()
        for upload in feature_statistics.values()
    }
    outcome = Outcome.SERVED if result else _outcome(update, state, now)
    failed_version = state.desired_version.name if outcome is Outcome.FAILED else ""
    changes = {"outcome": outcome, "ended_at": now, "failed_version": failed_version, "lost": state.lost_inputs}
    # Late work must give no second model. Deferring a late vector can uncover late statistics of the result's backbone.
    while True:
        ended = update.model_copy(update={**changes, "stage": Stage.ENDED, "inputs": update.inputs | inputs})
        late = _input_names(replace(state, update=ended).desired_version) - _input_names(result) if result else set()
        if inputs.isdisjoint(late):
            return ended
        inputs -= late


def _served_result(update: Update, state: PolicyState) -> ModelVersion | None:
    """Return the update's final model once it has replaced another. A first one may still improve within its update."""
    newest = newest_ready(state.versions)
    if newest is None or not update.replaces_final_model:
        return None
    is_new = (newest.status.ready_at or UNIX_EPOCH) > update.merged_at
    return newest if is_new and newest.is_served and newest.has_final_head else None


def _outcome(update: Update, state: PolicyState, now: datetime) -> Outcome:
    """Classify an update that has nothing left to wait for."""
    version = state.existing_version if state.hospitals else None
    if version and version.status.phase is Phase.FAILED:
        return Outcome.FAILED
    if has_timed_out(state, now):
        return Outcome.TIMED_OUT
    if version is None or version.status.ready_at is None or version.status.ready_at < update.started_at:
        return Outcome.UNCHANGED
    return Outcome.SERVED if version.is_served else Outcome.HELD_BACK


def _input_names(version: ModelVersion) -> set[str]:
    return {*version.vector_names, *(upload.digest for upload in version.spec.feature_statistics)}
