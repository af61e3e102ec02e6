"""A policy's `status.update`, and the events that report its changes.

Tests: tests/aggregator/control/planning/test_update_start.py, tests/aggregator/control/planning/test_founding.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime

from aggregator.control.planning.founding import may_wait_for_founders
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.update_steps import Step, current_step
from aggregator.control.status.update_status import (
    STEP_ACTIVITIES,
    TIME_FORMAT,
    format_deadline,
    format_names,
    how_to_go_on,
)
from aggregator.resources.update import Outcome, StepName, UpdateReason, UpdateStatus
from aggregator.resources.version import newest_ready
from aggregator.store.updates import Stage, Update

# Reasons of events.
UPDATE_STARTED = "UpdateStarted"
UPDATE_STEP = "UpdateStep"
UPDATE_ENDED = "UpdateEnded"
UPDATE_FAILED = "UpdateFailed"

REASONS = {
    UpdateReason.FIRST_MODEL: "to build the first model",
    UpdateReason.JOINING_HOSPITAL: "because a hospital joined",
    UpdateReason.WITHDRAWAL: "because a hospital withdrew vectors, or is about to",
    UpdateReason.NEW_BASE_MODEL: "because the policy got a new base model",
    UpdateReason.ADMIN_ACTION: "after an administrator's action",
    UpdateReason.INPUT_LOST: "because an input of the model was lost or quarantined",
    UpdateReason.NEW_DATA: "because hospitals sent new data",
    UpdateReason.LATE_WORK: "because work arrived after the previous update",
    None: "under an older DataVector",
}
OUTCOMES = {
    Outcome.SERVED: "ended with a served model",
    Outcome.HELD_BACK: "ended with a model that was held back",
    Outcome.UNCHANGED: "ended without a new model",
    Outcome.TIMED_OUT: "ended unfinished, as too few hospitals answered",
    Outcome.FAILED: "ended with a failed merge",
    None: "has ended",
}
AWAITED_WORK = {
    StepName.COLLECTING: "connect, and upload a vector of any new images",
    StepName.RETRAINING: "retrain from the merged model",
    StepName.HEAD: "send feature statistics of the merged model",
    StepName.THRESHOLDS: "evaluate the new model",
}
FOUNDERS_ADVICE = "if hospitals start on different days, list them all in expectedMembers, which saves them trainings"


def update_status(state: PolicyState, now: datetime) -> UpdateStatus | None:
    """Describe a policy's running or last update; None before the first with its base model."""
    update = state.admission.update
    previous = state.policy.status.update
    if update is None:
        return None
    outcome = _current_outcome(update, state)
    if update.stage is Stage.ENDED:
        step = Step(StepName.ENDED)
        progress = OUTCOMES[outcome]
    elif not state.spec_error and (current := current_step(state, now)):
        step, wait = _explain_step(current, state, now)
        progress = f"is {STEP_ACTIVITIES[step.name]}: it waits {wait}"
        if not state.policy.spec.expected_members and may_wait_for_founders(state.admission, state.table, now):
            progress += f"; {FOUNDERS_ADVICE}"
    else:  # the planner is paused, or has yet to record the next stage
        return previous
    is_same_step = previous is not None and (previous.number, previous.step) == (update.number, step.name)
    first_seen_at = previous.step_started_at if previous and is_same_step else now
    return UpdateStatus(
        number=update.number,
        reason=update.reason,
        started_at=update.started_at,
        step=step.name,
        step_started_at=update.ended_at if update.outcome else first_seen_at,
        awaited_hospitals=tuple(sorted(step.hospitals)) or None,
        waits_until=step.until,
        outcome=outcome,
        message=f"{_describe_start(update)}, and {progress}",
    )


def _current_outcome(update: Update, state: PolicyState) -> Outcome | None:
    """A model that was held back at the update's end may have been approved, or have passed the gate, since."""
    newest = newest_ready(state.admission.versions.values())
    is_served_now = update.outcome is Outcome.HELD_BACK and newest is not None and newest.is_served
    return Outcome.SERVED if is_served_now else update.outcome


def _explain_step(step: Step, state: PolicyState, now: datetime) -> tuple[Step, str]:
    """Return the step with everybody whom it awaits, and the end of the sentence "it waits ..."."""
    if state.policy.spec.suspend:
        return Step(step.name), "until spec.suspend is false"
    plan = state.training_plan
    if not step.hospitals and (waits := plan.waits(now)):
        generation = min(waits)
        step = Step(StepName.RETRAINING if generation else StepName.COLLECTING, *waits[generation])
    if step.hospitals:
        work = f"for {format_names(step.hospitals)} to {AWAITED_WORK[step.name]}"
        return step, f"{work}, until {format_deadline(step.until)}{how_to_go_on(state, now)}"
    if not state.pending and not state.collected_backbone and (trainers := plan.trainers(0, now)):
        return Step(step.name, trainers), (
            f"without a time limit for a new vector from any of {format_names(trainers)}, because vectors are merged "
            f"only in cohorts of {state.min_cohort_size} hospitals, which hide each one's vector"
        )
    has_vectors = state.collected_backbone and len(state.hospitals) >= state.policy.spec.trigger.min_hospitals
    wait = "for a merge" if state.pending or has_vectors else "without a time limit for vectors from more hospitals"
    return Step(step.name), wait


def _describe_start(update: Update) -> str:
    return f"update {update.number} began at {update.started_at:{TIME_FORMAT}} {REASONS[update.reason]}"


def start_and_end_events(previous: Update | None, changes: Sequence[Update]) -> Iterator[tuple[str, str]]:
    """Yield (reason, message) for each update that begins or ends, even if the status never shows it."""
    for update in changes:
        was_running = previous is not None and previous.stage is not Stage.ENDED
        if previous is None or previous.number != update.number:
            if was_running:
                yield UPDATE_ENDED, f"update {update.number - 1} is replaced by the next"
            yield UPDATE_STARTED, _describe_start(update)
        elif was_running and update.stage is Stage.ENDED:
            has_failed = update.outcome in (Outcome.FAILED, Outcome.TIMED_OUT)
            yield UPDATE_FAILED if has_failed else UPDATE_ENDED, f"update {update.number} {OUTCOMES[update.outcome]}"
        previous = update


def step_events(old: UpdateStatus | None, new: UpdateStatus | None) -> Iterator[tuple[str, str]]:
    """Yield (reason, message) if a running update has reached another step."""
    if new and new.step is not StepName.ENDED and (old is None or (old.number, old.step) != (new.number, new.step)):
        yield UPDATE_STEP, f"update {new.number} is {STEP_ACTIVITIES[new.step]}"
