"""The state machine of an update.

    idle -> collect -> (merge) -> retrain -> (merge) -> evaluate -> idle

A step ends when it has enough, and nobody is awaited or its deadline has passed. The record of all this is the policy's
`status.update`. Each call makes at most one transition, and the reconciler then plans again.

Tests: tests/aggregator/control/planning/test_updates.py.
"""

from datetime import datetime

from aggregator.control.planning.actions import Action, CreateVersion, SaveStatus, SaveUpdate, WakeAt
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.steps import (
    Step,
    collect,
    evaluate,
    request_between_updates,
    retrain,
    retraining_limit,
)
from aggregator.control.planning.update_start import admin_choices, next_update, reason_to_begin, reason_to_merge
from aggregator.control.planning.versions import finish, mark_as_last, reset_to_pending
from aggregator.resources.update import Outcome, StepName, TrainingRequest, UpdateReason, UpdateStatus
from aggregator.resources.version import ModelVersion, Phase


def plan_update(state: PolicyState, now: datetime) -> list[Action]:
    """Return the actions that begin, advance or end a policy's update."""
    if state.base is None or now < state.replay_grace_until:
        return []

    # 1. An update on a former or retired base model has ended.
    recorded = state.policy.status.update
    update = state.update
    if recorded and recorded.is_running and update is None:
        return _end(state, recorded, Outcome.ABANDONED, now)

    # 2. Begin an update if there is a reason. Some reasons replace the running one.
    if reason := reason_to_begin(state, now):
        return [] if state.is_paused else _begin(state, reason, state.base.digest, now)
    if update is None or not update.is_running:
        return _idle(state, now)

    # 3. Wait for the merge that ends a step. If it has quarantined a vector or lost an input, the step goes on.
    merge = state.by_name.get(update.pending_version)
    phase = merge.status.phase if merge else None
    if merge and phase is Phase.READY:
        return _enter(state, update.changed(version=merge.name), _step_after(state, merge), now)
    if merge and phase is Phase.FAILED:
        update = update.changed(failed_version=merge.name)
        if update.step is StepName.COLLECTING:
            return _end(state, update, Outcome.FAILED, now)
        return _enter(state, update, StepName.EVALUATING, now)
    if merge and phase is Phase.PENDING and _is_under_way(state, merge):
        return []
    update = update.changed(pending_version=None)

    # 4. Collect first vectors, and merge them. The update's reason may be gone, as when a joiner is quarantined.
    # An administrator's action stays its reason, also if a first attempt to merge has recorded the new choices.
    if update.step is StepName.COLLECTING:
        if update.reason is not UpdateReason.ADMIN_ACTION and reason_to_merge(state) is None:
            return _end(state, update, Outcome.UNCHANGED, now)
        return _wait_or_merge(state, collect(state, update, now), now)

    # 5. Have the hospitals retrain, and merge again. If the step is skipped, the previous merge is the last model.
    version = state.by_name[update.version]
    if update.step is StepName.RETRAINING:
        step = retrain(state, update, now)
        if step.is_over and step.merge is None:
            return _enter(state, update, StepName.EVALUATING, now)
        return [*_wait_or_merge(state, step, now), *_wake_at(retraining_limit(state, update, now), now)]

    # 6. Have the members evaluate the last model.
    if actions := mark_as_last(state, version, now):
        return actions
    step = evaluate(state, update, now)
    has_passed = version.is_served and not version.status.is_interim  # an erasure then no longer bounds the step
    if not (step.is_over or has_passed):
        return _wait_or_merge(state, step, now)

    # 7. Finish the model, which fixes its thresholds. `versions` then decides on it, and so on the update's outcome.
    if version.status.is_interim:
        return [finish(version)]
    return _end(state, update, Outcome.SERVED if version.is_served else Outcome.HELD_BACK, now)


def _begin(state: PolicyState, reason: UpdateReason, base_digest: str, now: datetime) -> list[Action]:
    recorded = state.policy.status.update
    update = UpdateStatus(
        number=recorded.number + 1 if recorded else 1,
        reason=reason,
        base_model_ref=base_digest,
        started_at=now,
        step=StepName.COLLECTING,
        step_started_at=now,
    )
    if state.update:  # an administrator's action stays a reason until a merge has begun
        update = update.changed(choices=state.update.choices, failed_version=state.update.failed_version)
    return _save(state, update)


def _step_after(state: PolicyState, merge: ModelVersion) -> StepName:
    spec = state.policy.spec
    min_hospitals = spec.generations.min_hospitals or spec.trigger.min_hospitals
    retrains = merge.spec.generation < spec.generations.most and len(merge.added_inputs) >= min_hospitals
    return StepName.RETRAINING if retrains else StepName.EVALUATING


def _is_under_way(state: PolicyState, merge: ModelVersion) -> bool:
    """Whether a Pending merge can finish. One whose job has trouble keeps its step open for corrected vectors."""
    usable = {vector.name for vector in state.vectors.usable}
    return merge.added_vectors.keys() <= usable and not merge.has_trouble


def _wait_or_merge(state: PolicyState, step: Step, now: datetime) -> list[Action]:
    """Save a step's progress, and begin its merge if it is over."""
    existing = state.by_name.get(step.merge.name) if step.merge else None
    is_running = existing is not None and existing.status.phase is Phase.PENDING
    if not (step.is_over and step.merge) or (state.is_paused and not is_running):
        return [*_save(state, step.update, step.request), *_wake_at(step.update.waits_until, now)]
    merging = step.update.changed(
        pending_version=step.merge.name, awaited_hospitals=None, failed_version=None, choices=admin_choices(state)
    )
    actions = _save(state, merging)
    if existing is None:
        actions.append(CreateVersion(step.merge))
    elif existing.status.phase is Phase.SUPERSEDED:
        actions.append(SaveStatus(reset_to_pending(existing, now)))
    return actions


def _enter(state: PolicyState, update: UpdateStatus, step: StepName, now: datetime) -> list[Action]:
    progress = ("awaited_hospitals", "waits_until", "delivered", "declined", "missing_vectors", "pending_version")
    return _save(state, update.changed(step=step, step_started_at=now, **dict.fromkeys(progress)))


def _end(state: PolicyState, update: UpdateStatus, outcome: Outcome, now: datetime) -> list[Action]:
    return _enter(state, update.changed(outcome=outcome), StepName.ENDED, now)


def _idle(state: PolicyState, now: datetime) -> list[Action]:
    update = state.update
    version = state.by_name.get(update.version) if update else None
    if update and update.outcome is Outcome.HELD_BACK and version and version.is_served:
        return _save(state, update.changed(outcome=Outcome.SERVED))
    asking = _save(state, update, request_between_updates(state)) if update else []
    return [*asking, *_wake_at(next_update(state, now).not_before, now)]


def _save(state: PolicyState, update: UpdateStatus, request: TrainingRequest | None = None) -> list[Action]:
    policy = state.policy.with_status(update=update.changed(message=update.describe()), training=request)
    return [] if policy is state.policy else [SaveUpdate(policy, state.policy.status.update)]


def _wake_at(time: datetime | None, now: datetime) -> list[Action]:
    return [WakeAt(time)] if time and now < time else []
