"""Decides why and when a policy's next update (cycle of merging and retraining) may begin.

The entry point is `why_begin`. The planner, the server that answers agents, and the policy's status all read its result
from `PolicyState.next_start`, so that they agree.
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
        reason: Why the update is needed; None if it is not.
        interrupts: Whether it replaces the running update at once, instead of waiting for that one to end.
        min_interval: The time that must pass between `last_start` and the next update. This can be set even without a
            `reason`, to tell how long new data would have to wait.
        last_start: When `min_interval` began to run. Normally this is when the latest update began.
        is_erasure: Whether its purpose is to build a model without the data of an erased patient.
    """

    reason: UpdateReason | None
    interrupts: bool = False
    min_interval: timedelta = timedelta()
    last_start: datetime = UNIX_EPOCH
    is_erasure: bool = False

    def not_before(self, now: datetime) -> datetime | None:
        """Return `last_start + min_interval`, the earliest time to begin; None if there is no need to wait."""
        until = self.last_start + self.min_interval
        return until if self.min_interval and self.last_start - MAX_CLOCK_SKEW <= now < until else None


class StartFacts(NamedTuple):
    """The present state of a policy's model. `why_begin` looks in it for a reason to begin a new training cycle.

    Attributes:
        revoked: The names of the Revoked models, except those older than the model that clients get.
        failed: The names of the models that failed to build.
        lost: The current model's vectors that are lost or quarantined, and the published backbones being rebuilt.
        choices: The policy's settings, and the vectors that administrators have released from quarantine.
        first_backbone: The ID of the backbone that results from merging the vectors trained from the base model. Empty
            while one of those vectors must be left out for anonymity.
        has_deferred_work: Whether an upload arrived too late for the current cycle. The server that answers agents
            does not load feature statistics, so there this may be wrongly False. That is harmless: the server only
            calls `UpdateStart.not_before`, which does not depend on this field.
        had_other_base: Whether the last cycle used a different base model.
    """

    revoked: frozenset[str]
    failed: frozenset[str]
    lost: frozenset[str]
    choices: AdminChoices
    first_backbone: str
    has_deferred_work: bool
    had_other_base: bool


def why_begin(admission: Admission, facts: StartFacts) -> UpdateStart:
    """Return the most urgent reason to begin a new update (training cycle), and how soon it may begin."""
    update = admission.update

    # 1. Reasons to begin at once: there is no update yet, or the running one builds a model that is no longer wanted.
    if update is None:
        return UpdateStart(_reason_without_record(admission, facts), interrupts=True)
    if facts.revoked - update.revoked:
        return UpdateStart(UpdateReason.WITHDRAWAL, interrupts=True)
    # An administrator's change forces a restart only after the update has begun merging. Until then (`is_open`), the
    # update can simply apply the change and go on.
    if not update.is_open and _has_admin_acted(update, facts):
        return UpdateStart(UpdateReason.ADMIN_ACTION, interrupts=True)

    # 2. To erase a patient, a hospital has uploaded a vector trained without that patient. Begin at once, unless an
    # earlier erased patient has yet to be removed from the model (`unreplaced_erasures`).
    has_ended = update.stage is Stage.ENDED
    if admission.deferred_erasures:
        return UpdateStart(UpdateReason.WITHDRAWAL, interrupts=not admission.unreplaced_erasures, is_erasure=True)

    # 3. A lost input or a new hospital. For these, the next update (training cycle) begins when the running one ends,
    # without waiting for the policy's `minIntervalSeconds`.
    if has_ended and facts.lost - update.lost:  # an update that is still running handles the loss itself
        return UpdateStart(UpdateReason.INPUT_LOST)
    if admission.joiners:
        return UpdateStart(UpdateReason.JOINING_HOSPITAL)

    # 4. Routine reasons: hospitals have trained on new data, or an upload came too late for the last training cycle.
    has_other_first_vectors = has_ended and facts.first_backbone != update.first_backbone
    reason = None
    if admission.with_new_data:
        reason = UpdateReason.NEW_DATA
    elif facts.has_deferred_work or has_other_first_vectors:
        reason = UpdateReason.LATE_WORK

    # 5. For these routine reasons, wait for the policy's minimum interval between training cycles. Skip that wait if
    # there is no usable model yet.
    if _lacks_first_model(update, admission):
        return UpdateStart(UpdateReason.FIRST_MODEL if reason else None)
    min_interval = timedelta(seconds=admission.policy.spec.trigger.min_interval_seconds or 0)
    return UpdateStart(reason, min_interval=min_interval, last_start=update.interval_start or update.started_at)


def _reason_without_record(admission: Admission, facts: StartFacts) -> UpdateReason:
    if facts.had_other_base:
        return UpdateReason.NEW_BASE_MODEL
    return UpdateReason.NEW_DATA if admission.has_final_model else UpdateReason.FIRST_MODEL


def _has_admin_acted(update: Update, facts: StartFacts) -> bool:
    """Whether an administrator has done something that changes the model, since `update.choices` was saved.

    Three actions count: deleting a model that failed to build (which asks for a retry), accepting a quarantined vector,
    and changing the policy's merge settings.
    """
    # DataVector 0.17 did not save `choices`, so there is nothing to compare. Look at the effect instead: if merging
    # would now give a different backbone although no input was lost, an administrator must have changed something.
    if update.choices is None:
        return facts.first_backbone != update.first_backbone and not facts.lost
    has_deleted_failure = bool(update.failed_version) and update.failed_version not in facts.failed
    has_accepted_vector = bool(facts.choices.accepted - update.choices.accepted)
    return has_deleted_failure or has_accepted_vector or facts.choices.settings != update.choices.settings


def _lacks_first_model(update: Update, admission: Admission) -> bool:
    """Whether the policy has no usable model yet, so that the next training cycle should begin without delay.

    That is so if there is no model at all. It is also so if the last cycle failed or timed out, and left the model
    without a final head (a classifier fitted on hospitals' feature statistics). A missing final head alone is not
    enough: small consortia never get one, and would never pause between cycles.
    """
    model = admission.current_model
    was_cut_short = update.outcome in (Outcome.FAILED, Outcome.TIMED_OUT)
    return model is None or (was_cut_short and not model.has_final_head)
