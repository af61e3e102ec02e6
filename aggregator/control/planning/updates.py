"""When an update of a policy's model begins and ends, as a pure function of the policy's state and the time."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from aggregator.control.planning.actions import Action, SaveUpdate
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.update_steps import current_step
from aggregator.control.planning.versions import plan_gate
from aggregator.resources.version import ModelVersion, Phase, newest_ready
from aggregator.store.updates import Stage, Update


def plan_update(state: PolicyState, now: datetime) -> list[Action]:
    """Record how far the update has come. This precedes the policy's other actions, whose inputs it decides."""
    if state.base is None or state.spec_error or not state.vectors or now < state.replay_grace_until:
        return []
    recorded = state.update
    for _ in Stage:
        if (update := _advance(state, now)) is None:
            break
        state = replace(state, update=update)
    return [SaveUpdate(state.policy.name, state.update)] if state.update and state.update != recorded else []


def _advance(state: PolicyState, now: datetime) -> Update | None:
    """Return the update in its next stage, or None if it stays as it is."""
    admission = state.admission
    update = admission.update
    if update is None or _revoked_names(state) - update.revoked:
        return _begin(state, Stage.MERGING, now)
    if update.stage is Stage.MERGING:
        return _close(update, state, now)
    # The first vectors change after a quarantine or a lost file, and their merge with the policy's method.
    has_changed = _collected_body(state) != update.first_body
    joiners = admission.with_new_data - admission.members
    reopened = update.model_copy(update={"stage": Stage.MERGING})
    if update.stage is Stage.COLLECTING:
        is_over = admission.stage is Stage.MERGING or current_step(state, now) is None
        return reopened if is_over or has_changed else None
    if update.stage is Stage.FINISHING:
        return reopened if has_changed or (joiners and not update.replaces_final_model) else _end(update, state, now)
    if has_changed:
        return _begin(state, Stage.MERGING, now)
    if not (joiners or (state.hospitals_awaiting_update and admission.paced_until(now) is None)):
        return None
    asks_members = admission.with_new_data - joiners or state.policy.spec.trigger.min_interval_seconds
    return _begin(state, Stage.COLLECTING if asks_members and admission.has_final_model else Stage.MERGING, now)


def _begin(state: PolicyState, stage: Stage, now: datetime) -> Update:
    assert state.base  # noqa: S101  there are vectors
    previous = state.update
    return Update(
        number=previous.number + 1 if previous else 1,
        base=state.base.digest,
        stage=stage,
        started_at=now,
        replaces_final_model=state.admission.has_final_model,
        first_body=previous.first_body if previous else "",
        inputs=previous.inputs if previous else frozenset(),
        revoked=_revoked_names(state),
    )


def _close(update: Update, state: PolicyState, now: datetime) -> Update | None:
    """Take no further first vectors once their merge has begun."""
    body = _collected_body(state)
    if not any(version.spec.backbone_id == body for version in (*state.pending, *state.ready)):
        return None
    inputs = {vector.name for vector in state.vectors if vector.status.stored_at}
    changes = {"stage": Stage.FINISHING, "merged_at": now, "first_body": body, "inputs": frozenset(inputs)}
    return update.model_copy(update=changes)


def _end(update: Update, state: PolicyState, now: datetime) -> Update | None:
    """End the update once clients have got its final model, or it has nothing left to wait for."""
    newest = newest_ready(state.versions)
    result = newest if newest and update.replaces_final_model and _is_result(newest, update) else None
    if result is None and (current_step(state, now) or plan_gate(state, now)):
        return None
    inputs = {vector.name for vector in state.admission.admitted if vector.status.stored_at}
    inputs |= {visit.digest for visits in state.visits.values() for visit in visits.values()}
    # Late work must give no second model. Deferring a late vector can uncover late statistics of the result's backbone.
    while True:
        ended = update.model_copy(update={"stage": Stage.ENDED, "inputs": update.inputs | inputs})
        late = _input_names(replace(state, update=ended).desired_version) - _input_names(result) if result else set()
        if inputs.isdisjoint(late):
            return ended
        inputs -= late


def _is_result(version: ModelVersion, update: Update) -> bool:
    is_new = version.status.ready_at is not None and version.status.ready_at > update.merged_at
    return is_new and version.is_served and version.has_final_head


def _collected_body(state: PolicyState) -> str:
    """Return the backbone of generation 0, or an empty string while one of its vectors lacks a cohort."""
    row = state.table.generations[0]
    return "" if row.waiting or row.withheld else state.first_body


def _input_names(version: ModelVersion) -> set[str]:
    return {*version.vector_names, *(visit.digest for visit in version.spec.visits)}


def _revoked_names(state: PolicyState) -> frozenset[str]:
    return frozenset(version.name for version in state.versions if version.status.phase is Phase.REVOKED)
