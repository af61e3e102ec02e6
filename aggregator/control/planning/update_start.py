"""Decides why and when a policy's next update (training cycle) may begin.

The planner, the server that answers agents, and the policy's status must agree on that. So all three read
`PolicyState.next_start`, which holds the result of `why_begin`.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import NamedTuple

from aggregator.control.planning.admission import Admission
from aggregator.resources.common import MAX_CLOCK_SKEW, UNIX_EPOCH
from aggregator.resources.update import Outcome, UpdateReason
from aggregator.store.updates import AdminChoices, Stage, Update


class UpdateStart(NamedTuple):
    """Why a policy's next update (training cycle) is needed, and how soon it may begin.

    Attributes:
        reason: None while no update is needed. `min_interval` then says how long new data would have to wait.
        interrupts: Whether the next update replaces the running update at once, instead of waiting for its end.
        min_interval: The time that must pass after `last_start` before the next update begins.
        is_erasure: Whether the update's purpose is to remove a patient. It then builds a model without the vectors that
            the patient's hospital is about to withdraw.
    """

    reason: UpdateReason | None
    interrupts: bool = False
    min_interval: timedelta = timedelta()
    last_start: datetime = UNIX_EPOCH
    is_erasure: bool = False

    def not_before(self, now: datetime) -> datetime | None:
        """Return the time at which the minimum interval ends, or None if the interval does not delay the update now."""
        until = self.last_start + self.min_interval
        return until if self.min_interval and self.last_start - MAX_CLOCK_SKEW <= now < until else None


class StartFacts(NamedTuple):
    """The present state of a policy's model. `why_begin` compares it with the last update's record to find changes.

    Attributes:
        revoked: The names of the Revoked versions, apart from versions that are older than the served version.
        failed: The names of the Failed versions.
        lost: The model's inputs that are lost or quarantined.
        choices: The policy's settings, and the vectors that administrators have accepted.
        first_backbone: The ID of the backbone that results from merging the vectors trained from the base model. Empty
            while one of those vectors must be left out for anonymity.
        has_deferred_work: Whether a vector or feature statistics arrived too late, and wait for the next update. In the
            receiver (the server that answers agents), this can wrongly be False, because it loads no feature
            statistics. That is harmless: it reads only the minimum interval, which does not depend on this field.
        had_other_base: Whether the last update belonged to a different base model.
    """

    revoked: frozenset[str]
    failed: frozenset[str]
    lost: frozenset[str]
    choices: AdminChoices
    first_backbone: str
    has_deferred_work: bool
    had_other_base: bool


def why_begin(admission: Admission, facts: StartFacts) -> UpdateStart:
    """Return the most urgent reason to begin another update, and how soon that update may begin."""
    update = admission.update

    # 1. Reasons that replace a running update, because its model is no longer wanted.
    if update is None:
        return UpdateStart(_reason_without_record(admission, facts), interrupts=True)
    if facts.revoked - update.revoked:
        return UpdateStart(UpdateReason.WITHDRAWAL, interrupts=True)
    # An administrator's change replaces the update only if the update's first merge has begun (it is no longer "open").
    # Before that, the update can simply apply the change and go on.
    if not update.is_open and _has_admin_acted(update, facts):
        return UpdateStart(UpdateReason.ADMIN_ACTION, interrupts=True)

    # 2. A hospital has uploaded a replacement vector in order to erase a patient. That replaces the running update too,
    # unless that update is still working on an earlier erasure.
    has_ended = update.stage is Stage.ENDED
    if admission.deferred_erasures:
        return UpdateStart(UpdateReason.WITHDRAWAL, interrupts=not admission.unreplaced_erasures, is_erasure=True)

    # 3. Reasons that wait for the running update to end, but not for the minimum interval.
    if has_ended and facts.lost - update.lost:  # a running update repairs a loss by itself
        return UpdateStart(UpdateReason.INPUT_LOST)
    if admission.joiners:
        return UpdateStart(UpdateReason.JOINING_HOSPITAL)

    # 4. Routine reasons: hospitals have trained on new data, or an upload arrived too late for the last update.
    has_other_first_vectors = has_ended and facts.first_backbone != update.first_backbone
    reason = None
    if admission.with_new_data:
        reason = UpdateReason.NEW_DATA
    elif facts.has_deferred_work or has_other_first_vectors:
        reason = UpdateReason.LATE_WORK

    # 5. Routine reasons wait for the minimum interval, but only if clients have a model to use meanwhile.
    if _lacks_first_model(update, admission):
        return UpdateStart(UpdateReason.FIRST_MODEL if reason else None)
    min_interval = timedelta(seconds=admission.policy.spec.trigger.min_interval_seconds or 0)
    return UpdateStart(reason, min_interval=min_interval, last_start=update.interval_start or update.started_at)


def _reason_without_record(admission: Admission, facts: StartFacts) -> UpdateReason:
    if facts.had_other_base:
        return UpdateReason.NEW_BASE_MODEL
    return UpdateReason.NEW_DATA if admission.has_final_model else UpdateReason.FIRST_MODEL


def _has_admin_acted(update: Update, facts: StartFacts) -> bool:
    """Whether an administrator has done something that changes the model, since `update.choices` was recorded.

    Three actions count: deleting the update's failed version (which asks for a retry), accepting a quarantined vector,
    and changing the policy's merge settings.
    """
    # Records written by DataVector 0.17 have no `choices`, so infer an action from its effect. If the first merge would
    # now give another backbone although no input was lost, an administrator must have changed something.
    if update.choices is None:
        return facts.first_backbone != update.first_backbone and not facts.lost
    has_deleted_failure = bool(update.failed_version) and update.failed_version not in facts.failed
    has_accepted_vector = bool(facts.choices.accepted - update.choices.accepted)
    return has_deleted_failure or has_accepted_vector or facts.choices.settings != update.choices.settings


def _lacks_first_model(update: Update, admission: Admission) -> bool:
    """Whether the policy has no usable model yet. The minimum interval between updates then does not apply.

    A model without a final head (one fitted on hospitals' feature statistics) still counts as usable, unless the last
    update failed or timed out. Small consortia never get a final head, and the interval must apply to them too.
    """
    model = admission.current_model
    was_cut_short = update.outcome in (Outcome.FAILED, Outcome.TIMED_OUT)
    return model is None or (was_cut_short and not model.has_final_head)
