"""Moves a policy's *update* (cycle of merging and retraining) through its stages. All functions here are pure.

Called by `planner.plan_round`. `update_start` decides when an update may begin, and `update_steps` what it waits for.
"""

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
    """Return an action that saves the progress of the policy's update (training cycle), or [] if nothing has changed.

    Call this before planning the policy's merges, because the update's stage decides which uploads may be merged.
    """
    has_inputs = state.base is not None and bool(state.vectors)
    is_paused = state.spec_error or now < state.replay_grace_until
    if is_paused or not has_inputs:
        return []
    recorded = state.update
    changes = []
    for _ in Stage:  # repeat, because several stage changes can be due at once
        if (update := _advance(state, now)) is None:
            break
        state = replace(state, update=update)
        changes.append(update)
    return [SaveUpdate(state.policy, recorded, tuple(changes))] if state.update != recorded else []


def _advance(state: PolicyState, now: datetime) -> Update | None:
    """Return the policy's update (training cycle) after one more change, or None if no change is due.

    The stages are COLLECTING -> MERGING -> FINISHING -> ENDED. COLLECTING, which asks hospitals for new images, may be
    skipped. FINISHING returns to MERGING if the vectors trained from the base model must be merged again.
    """
    admission = state.admission
    update = admission.update
    if update is None:
        return _begin(state, now)

    # 1. Forget a failed model shortly before it is deleted for its age. An administrator asks for a retry by deleting
    # that model, so the automatic deletion would otherwise look like such a request.
    if update.failed_version:
        may_be_deleted_at = update.ended_at + timedelta(days=state.policy.spec.retention_days) - MAX_CLOCK_SKEW
        if now >= may_be_deleted_at:
            return update.model_copy(update={"failed_version": ""})

    # 2. Abandon this update and begin a new one if its model is no longer wanted, for example after a withdrawal.
    start = state.next_start
    if start.interrupts:
        return _begin(state, now)

    # 3. DataVector 0.17 did not save `choices` (the policy's settings, and the vectors released from quarantine). Fill
    # them in, so that an administrator's later changes can be detected.
    if update.choices is None:
        return update.model_copy(update={"choices": state.admin_choices})

    # 4. Save the time of the policy's first merge. The ten-day wait for the hospitals in `expectedMembers` counts from
    # then.
    if update.is_first and state.table.versions and wait_start(update) is None:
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
            return merging  # the vectors to merge have changed, for example because one was quarantined
        case Stage.COLLECTING:
            have_all_answered = admission.stage is Stage.MERGING
            return merging if have_all_answered or current_step(state, now) is None else None
        case Stage.FINISHING if admission.with_new_data and state.training_plan.takes_corrections(now):
            is_joining = bool(admission.joiners)  # a newcomer does not restart the `minIntervalSeconds` timer
            return merging if is_joining else merging.model_copy(update={"interval_start": now})
        case Stage.FINISHING:
            # If clients had no finished model when this update (training cycle) began, merge a new hospital's vector at
            # once. Otherwise finish first, because merging again would keep clients on their old model for longer.
            takes_joiner = admission.joiners and not update.replaces_final_model
            return merging if takes_joiner else _end(update, state, now)


def _begin(state: PolicyState, now: datetime) -> Update:
    """Return the policy's next update (training cycle), in its first stage."""
    assert state.base  # noqa: S101  `plan_update` returns early if there is no base model
    admission = state.admission
    start = state.next_start
    # The COLLECTING stage asks hospitals for new images, which takes time. Allow it only if clients have a finished
    # model to use meanwhile, and the new model is not urgent.
    is_urgent = start.interrupts or start.is_erasure or start.reason is UpdateReason.INPUT_LOST
    can_wait = admission.has_final_model and not is_urgent
    # Ask the existing hospitals for new images if one of them has sent new data; a newcomer's upload is not enough.
    # Always ask them if the policy sets a minimum interval between training cycles, because images that miss this cycle
    # would have to wait for that whole interval.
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
    carried_over["follows_no_merge"] = previous.is_first and wait_start(previous) is None
    # An urgent update (training cycle) starts at short notice, so few hospitals may have connected yet. Save the number
    # of the last non-urgent update, so that `Admission.present` can count the connections since then.
    if is_urgent:
        carried_over["follows"] = previous.follows or previous.number
    # An erasure or a repair collects no new images, so it must not restart the minimum interval between training
    # cycles. Otherwise hospitals with new images would have to wait for a second interval.
    if start.is_erasure or start.reason in REPAIRS:
        carried_over["interval_start"] = previous.interval_start or previous.started_at
    return update.model_copy(update={**carried_over, "number": previous.number + 1})


def _close(update: Update, state: PolicyState, now: datetime) -> Update | None:
    """Return the update (training cycle) in stage FINISHING, or None if it must stay in MERGING.

    It moves on once the merge of the vectors trained from the base model has begun. The result lists the vectors
    (`inputs`) and hospitals (`members`) that are accepted so far.
    """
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
    """Return the update (training cycle) in stage ENDED, or None if it must go on.

    It ends when its finished model replaces the clients' previous one, or when it has nothing left to wait for.
    """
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
    # Remove from `inputs` the uploads that came too late for the served model (`result`), or they would trigger another
    # merge. They are the uploads that the next model to build (`desired_version`) would use, but `result` lacks.
    # One pass is not enough: without a late vector, the next model has a different backbone. Feature statistics belong
    # to one backbone, so that model uses other statistics, which may be late too.
    while True:
        ended = update.model_copy(update={**changes, "stage": Stage.ENDED, "inputs": update.inputs | inputs})
        late = _input_names(replace(state, update=ended).desired_version) - _input_names(result) if result else set()
        if inputs.isdisjoint(late):
            return ended
        inputs -= late


def _served_result(update: Update, state: PolicyState) -> ModelVersion | None:
    """Return the finished model that clients now get from this update (training cycle), or None if there is none yet.

    Always None if clients had no finished model before the update. Such an update should not end at its first result,
    because retraining may still improve the model.
    """
    newest = newest_ready(state.versions)
    if newest is None or not update.replaces_final_model:
        return None
    is_new = (newest.status.ready_at or UNIX_EPOCH) > update.merged_at
    return newest if is_new and newest.is_served and newest.has_final_head else None


def _outcome(update: Update, state: PolicyState, now: datetime) -> Outcome:
    """Return the outcome of an update (training cycle) that has nothing left to wait for."""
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
