"""Why and when a policy's next update may begin.

The planner begins updates, the receiver asks for trainings, and the status names dates by this one answer, which they
read as `PolicyState.next_start`.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import NamedTuple

from aggregator.control.planning.admission import Admission
from aggregator.resources.common import MAX_CLOCK_SKEW, UNIX_EPOCH
from aggregator.resources.update import Outcome, UpdateReason
from aggregator.store.updates import AdminChoices, Stage, Update


class UpdateStart(NamedTuple):
    """The conditions of the next update.

    Attributes:
        reason: None while nothing calls for one. The interval is then that which new data would have to wait for.
        interrupts: Whether it replaces the running update, instead of following it.
        min_interval: The time that must have passed since the `last_start`.
        is_erasure: Whether it builds a model without vectors that are yet to be withdrawn.
    """

    reason: UpdateReason | None
    interrupts: bool = False
    min_interval: timedelta = timedelta()
    last_start: datetime = UNIX_EPOCH
    is_erasure: bool = False

    def not_before(self, now: datetime) -> datetime | None:
        """Return when the minimum interval allows the update, or None if it does now."""
        until = self.last_start + self.min_interval
        return until if self.min_interval and self.last_start - MAX_CLOCK_SKEW <= now < until else None


class StartFacts(NamedTuple):
    """The state of a policy's model, which `why_begin` compares with the record of the last update.

    Attributes:
        revoked: The names of the Revoked versions, apart from those that the served one had replaced before.
        failed: The names of the Failed versions.
        lost: The model's inputs that are lost or quarantined.
        first_backbone: The backbone that the admitted first vectors give; empty while one of them lacks a cohort.
        has_deferred_work: Whether a vector or feature statistics wait for the next update. The receiver knows no
            statistics, so it may get no reason in place of LATE_WORK. The minimum interval is the same for both.
        had_other_base: Whether the last update was of another base model.
    """

    revoked: frozenset[str]
    failed: frozenset[str]
    lost: frozenset[str]
    choices: AdminChoices
    first_backbone: str
    has_deferred_work: bool
    had_other_base: bool


def why_begin(admission: Admission, facts: StartFacts) -> UpdateStart:
    """Return the most urgent reason for another update."""
    update = admission.update

    # 1. Reasons that replace a running update, because its model is no longer wanted.
    if update is None:
        return UpdateStart(_reason_without_record(admission, facts), interrupts=True)
    if facts.revoked - update.revoked:
        return UpdateStart(UpdateReason.WITHDRAWAL, interrupts=True)
    if not update.is_open and _has_admin_acted(update, facts):  # an open update takes the action in
        return UpdateStart(UpdateReason.ADMIN_ACTION, interrupts=True)

    # 2. An erasure does so too, unless that would delay another erasure.
    has_ended = update.stage is Stage.ENDED
    if admission.deferred_erasures:
        return UpdateStart(UpdateReason.WITHDRAWAL, interrupts=not admission.unreplaced_erasures, is_erasure=True)

    # 3. Reasons that wait for its end, but not for the minimum interval.
    if has_ended and facts.lost - update.lost:  # a running update deals with a loss itself
        return UpdateStart(UpdateReason.INPUT_LOST)
    if admission.joiners:
        return UpdateStart(UpdateReason.JOINING_HOSPITAL)

    # 4. Routine reasons.
    has_other_first_vectors = has_ended and facts.first_backbone != update.first_backbone
    reason = None
    if admission.with_new_data:
        reason = UpdateReason.NEW_DATA
    elif facts.has_deferred_work or has_other_first_vectors:
        reason = UpdateReason.LATE_WORK

    # 5. These wait for the minimum interval, once there is a model to use meanwhile.
    if _lacks_first_model(update, admission):
        return UpdateStart(UpdateReason.FIRST_MODEL if reason else None)
    min_interval = timedelta(seconds=admission.policy.spec.trigger.min_interval_seconds or 0)
    return UpdateStart(reason, min_interval=min_interval, last_start=update.interval_start or update.started_at)


def _reason_without_record(admission: Admission, facts: StartFacts) -> UpdateReason:
    if facts.had_other_base:
        return UpdateReason.NEW_BASE_MODEL
    return UpdateReason.NEW_DATA if admission.has_final_model else UpdateReason.FIRST_MODEL


def _has_admin_acted(update: Update, facts: StartFacts) -> bool:
    """Whether a failed version was deleted, a vector accepted, or the policy changed in a way that alters the model."""
    if update.choices is None:  # DataVector 0.17 recorded none, so only their effect shows
        return facts.first_backbone != update.first_backbone and not facts.lost
    has_deleted_failure = bool(update.failed_version) and update.failed_version not in facts.failed
    has_accepted_vector = bool(facts.choices.accepted - update.choices.accepted)
    return has_deleted_failure or has_accepted_vector or facts.choices.settings != update.choices.settings


def _lacks_first_model(update: Update, admission: Admission) -> bool:
    """A provisional head counts if the update had nothing left to wait for: small consortia never get another."""
    model = admission.current_model
    was_cut_short = update.outcome in (Outcome.FAILED, Outcome.TIMED_OUT)
    return model is None or (was_cut_short and not model.has_final_head)
