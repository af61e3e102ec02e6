"""Moves a policy's update through its stages, as a pure function of the policy's state and the time.

Called by `planner.plan_round`. `update_start` says when an update may begin, and `update_steps` what it waits for.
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
    """Return the action that saves the update's progress, or no action if its record is up to date.

    This runs before the policy's merges are planned, because the update's stage decides which uploads they may use.
    """
    has_inputs = state.base is not None and bool(state.vectors)
    is_paused = state.spec_error or now < state.replay_grace_until
    if is_paused or not has_inputs:
        return []
    recorded = state.update
    changes = []
    for _ in Stage:  # repeat, because an update can pass through several stages at once
        if (update := _advance(state, now)) is None:
            break
        state = replace(state, update=update)
        changes.append(update)
    return [SaveUpdate(state.policy, recorded, tuple(changes))] if state.update != recorded else []


def _advance(state: PolicyState, now: datetime) -> Update | None:
    """Return the update's record after its next change, or None if nothing changes.

    The stages are COLLECTING -> MERGING -> FINISHING -> ENDED. An update that does not ask members for new images
    begins at MERGING. An update goes back to MERGING if its first vectors (those trained from the base model) change.
    """
    admission = state.admission
    update = admission.update
    if update is None:
        return _begin(state, now)

    # 1. Forget a failed version shortly before its retention period ends. Deleting a failed version is how an
    # administrator asks for a retry, and the automatic deletion must not be mistaken for that.
    if update.failed_version:
        may_be_deleted_at = update.ended_at + timedelta(days=state.policy.spec.retention_days) - MAX_CLOCK_SKEW
        if now >= may_be_deleted_at:
            return update.model_copy(update={"failed_version": ""})

    # 2. A withdrawal, an erasure or an administrator's action replaces the update, whose model is no longer wanted.
    start = state.next_start
    if start.interrupts:
        return _begin(state, now)

    # 3. A record from DataVector 0.17 lacks the policy's settings and the vectors that administrators released from
    # quarantine. Add them, so that later changes are noticed.
    if update.choices is None:
        return update.model_copy(update={"choices": state.admin_choices})

    # 4. Record the policy's first merge, which starts the ten-day wait for expected members.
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
            return merging  # a first vector was quarantined or lost, so merge the remaining ones
        case Stage.COLLECTING:
            have_all_answered = admission.stage is Stage.MERGING
            return merging if have_all_answered or current_step(state, now) is None else None
        case Stage.FINISHING if admission.with_new_data and state.training_plan.takes_corrections(now):
            is_joining = bool(admission.joiners)  # a joining hospital does not restart the minimum interval
            return merging if is_joining else merging.model_copy(update={"interval_start": now})
        case Stage.FINISHING:
            # If clients had no final model when this update began, merge a joining hospital's vector at once. Otherwise
            # finish this update first, because a restart would keep clients on the old model for longer.
            takes_joiner = admission.joiners and not update.replaces_final_model
            return merging if takes_joiner else _end(update, state, now)


def _begin(state: PolicyState, now: datetime) -> Update:
    """Return the record of the policy's next update, in its first stage."""
    assert state.base  # noqa: S101  there are vectors
    admission = state.admission
    start = state.next_start
    # Asking members for new images takes time. An update can afford that only if clients have a final model, and no
    # withdrawal, erasure or repair makes the new model urgent.
    is_urgent = start.interrupts or start.is_erasure or start.reason is UpdateReason.INPUT_LOST
    can_wait = admission.has_final_model and not is_urgent
    # If only a joining hospital has uploaded, do not ask all members for new images. But do ask if the policy has a
    # minimum interval between updates: the members' next chance would be a whole interval away.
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
    # An urgent update begins without warning, so few hospitals may be connected. Remember the last regular update:
    # `Admission.present` may also count the hospitals that connected during that update.
    if is_urgent:
        carried_over["follows"] = previous.follows or previous.number
    # This update collects no new images, so it must not restart the minimum interval. Otherwise members' new images
    # would have to wait a second interval.
    if start.is_erasure or start.reason in REPAIRS:
        carried_over["interval_start"] = previous.interval_start or previous.started_at
    return update.model_copy(update={**carried_over, "number": previous.number + 1})


def _close(update: Update, state: PolicyState, now: datetime) -> Update | None:
    """Move the update to FINISHING once the merge of its first vectors has begun; until then, return None.

    The returned record lists the vectors and hospitals that the update has accepted so far.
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
    """Return the record of the ended update, or None if the update must go on.

    An update ends when clients get its final model, or when it has nothing left to wait for.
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
    # Some uploads may have arrived after the served model was built. Remove them from the update's inputs, or they
    # would produce a second model. This needs a loop: without a late vector, the planner wants the served backbone
    # again. Late feature statistics of that backbone then become inputs, and must be removed too.
    while True:
        ended = update.model_copy(update={**changes, "stage": Stage.ENDED, "inputs": update.inputs | inputs})
        late = _input_names(replace(state, update=ended).desired_version) - _input_names(result) if result else set()
        if inputs.isdisjoint(late):
            return ended
        inputs -= late


def _served_result(update: Update, state: PolicyState) -> ModelVersion | None:
    """Return this update's final model if it has replaced an earlier final model for clients; otherwise None.

    For an update that builds a policy's first final model, the result is always None. Such an update goes on while it
    has steps left, because retraining may still improve the model.
    """
    newest = newest_ready(state.versions)
    if newest is None or not update.replaces_final_model:
        return None
    is_new = (newest.status.ready_at or UNIX_EPOCH) > update.merged_at
    return newest if is_new and newest.is_served and newest.has_final_head else None


def _outcome(update: Update, state: PolicyState, now: datetime) -> Outcome:
    """Return how an update has turned out, once it has nothing left to wait for."""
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
