"""Why and when a policy's next update may begin.

The planner begins updates, the receiver asks for trainings, and the status names dates by this one answer, which they
read as `PolicyState.next_start`.
"""

from __future__ import annotations

import json
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple

from aggregator.resources.common import MAX_CLOCK_SKEW, UNIX_EPOCH
from aggregator.resources.update import Outcome, UpdateReason
from aggregator.resources.vector import QUARANTINED
from aggregator.resources.version import Phase
from aggregator.store.updates import AdminChoices, Stage, Update

if TYPE_CHECKING:
    from aggregator.control.planning.policy_state import PolicyState


class UpdateStart(NamedTuple):
    """The conditions of the next update.

    Attributes:
        reason: None while nothing calls for one. The pace is then that which new data would have to wait for.
        interrupts: Whether it replaces the running update, instead of following it.
        pace: The time that must have passed since the `last_start`.
    """

    reason: UpdateReason | None
    interrupts: bool = False
    pace: timedelta = timedelta()
    last_start: datetime = UNIX_EPOCH

    def paced_until(self, now: datetime) -> datetime | None:
        """Return when the pace allows the update, or None if it does now."""
        until = self.last_start + self.pace
        return until if self.pace and self.last_start - MAX_CLOCK_SKEW <= now < until else None


def why_begin(state: PolicyState) -> UpdateStart:
    """Return the most urgent reason for another update.

    The receiver's state has no feature statistics, so it may get None for LATE_WORK. The pace is the same for both.
    """
    admission = state.admission
    update = admission.update
    if update is None:
        return UpdateStart(_reason_without_record(state), interrupts=True)
    if state.revoked_names - update.revoked:
        return UpdateStart(UpdateReason.WITHDRAWAL, interrupts=True)
    if not update.is_open and _has_admin_acted(update, state):
        return UpdateStart(UpdateReason.ADMIN_ACTION, interrupts=True)
    has_ended = update.stage is Stage.ENDED
    if has_ended and lost_inputs(state) - update.lost:
        return UpdateStart(UpdateReason.INPUT_LOST)
    if admission.joiners:
        return UpdateStart(UpdateReason.JOINING_HOSPITAL)

    reason = None
    if admission.with_new_data:
        reason = UpdateReason.NEW_DATA
    elif state.hospitals_awaiting_update or (has_ended and state.collected_body != update.first_body):
        reason = UpdateReason.LATE_WORK
    if _lacks_first_model(update, state):
        return UpdateStart(UpdateReason.FIRST_MODEL if reason else None)
    pace = timedelta(seconds=state.policy.spec.trigger.min_interval_seconds or 0)
    return UpdateStart(reason, pace=pace, last_start=update.started_at)


def admin_choices(state: PolicyState) -> AdminChoices:
    spec = state.policy.spec
    minimums = (state.min_cohort_size, spec.trigger.min_hospitals, spec.generations.min_hospitals)
    accepted = (vector for vector in state.admission.vectors.usable if vector.accepted)
    return AdminChoices(
        settings=json.dumps([state.method, state.table.last_generation, *minimums], sort_keys=True),
        accepted=frozenset(vector.name for vector in accepted if vector.condition(QUARANTINED).reason),
    )


def lost_inputs(state: PolicyState) -> frozenset[str]:
    """Name the current model's vectors that are lost or quarantined, and the released backbones that are rebuilt."""
    model = state.admission.current_model
    lost = {entry.data_vector for entry in model.summed_inputs} if model else set()
    lost -= {vector.name for vector in state.vectors if vector.status.erased_at or vector.is_usable}
    rebuilt = {version.spec.backbone_id for version in state.pending} & state.released.keys()
    return frozenset(lost | (rebuilt - {version.spec.backbone_id for version in state.ready}))


def _reason_without_record(state: PolicyState) -> UpdateReason:
    if state.update:
        return UpdateReason.NEW_BASE_MODEL
    return UpdateReason.NEW_DATA if state.admission.has_final_model else UpdateReason.FIRST_MODEL


def _has_admin_acted(update: Update, state: PolicyState) -> bool:
    """Whether a failed version was deleted, a vector accepted, or the policy changed in a way that alters the model."""
    if update.choices is None:
        return state.collected_body != update.first_body and not lost_inputs(state)
    failed = (version.name for version in state.versions if version.status.phase is Phase.FAILED)
    if update.failed_version and update.failed_version not in failed:
        return True
    choices = admin_choices(state)
    return choices.settings != update.choices.settings or bool(choices.accepted - update.choices.accepted)


def _lacks_first_model(update: Update, state: PolicyState) -> bool:
    """A provisional head counts if the update had nothing left to wait for: small consortia never get another."""
    model = state.admission.current_model
    return model is None or (not model.has_final_head and update.outcome in (Outcome.FAILED, Outcome.TIMED_OUT))
