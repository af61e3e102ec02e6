"""Decides how long a policy's first update waits for its *founders*, the hospitals listed in `expectedMembers`.

Founders often start on different days. Each late founder changes the merged model, so the others would have to repeat
their retraining. One of them would also have to train a *top-up*: an extra vector, so that the late vector is not
merged alone. To save that work, `TrainingPlan` postpones retraining and top-ups until all founders have uploaded, or
until ten days after the first merge. Meanwhile, vectors trained from the base model are still merged, so that clients
have a model.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from aggregator.control.planning.admission import Admission
from aggregator.control.planning.slot_table import SlotTable
from aggregator.resources.common import MAX_CLOCK_SKEW, UNIX_EPOCH
from aggregator.store.updates import Stage, Update

FOUNDERS_WAIT = timedelta(days=10)


def may_wait_for_founders(admission: Admission, table: SlotTable, now: datetime) -> bool:
    """Whether the running update may wait for founders. Only the first update of a policy with retraining may.

    A policy that sets its own `waitSeconds` gets that ordinary wait instead. The caller checks whether the policy lists
    any founders, and whether `founders_deadline` has passed.
    """
    update = admission.update
    if update is None or update.stage is Stage.ENDED:
        return False
    # An established consortium starts again at update 1 if its record is lost. So also check that clients had no final
    # model when the update began. (They may have one by now, because two early founders suffice to build it.)
    is_first = update.is_first and not update.replaces_final_model
    has_default_wait = admission.policy.spec.generations.wait_seconds is None
    has_retraining = table.last_generation > 0
    counts_from = wait_start(update) or now
    is_clock_right = max(update.started_at, counts_from) <= now + MAX_CLOCK_SKEW
    # A patient's erasure has a deadline. So stop waiting once a hospital sends a vector retrained without a patient.
    has_erasure = any(vector.name in admission.marks and vector.arrived_at > counts_from for vector in table.vectors)
    return is_first and has_default_wait and has_retraining and is_clock_right and not has_erasure


def wait_start(update: Update) -> datetime | None:
    """Return the time from which the wait for founders counts: the policy's first merge; None if there was none yet.

    DataVector 0.21 did not record the first merge. If the merge happened under 0.21, the wait counts from the update's
    start. That keeps the deadline that 0.21 announced.
    """
    return update.first_merged_at or (update.started_at if update.merged_at > UNIX_EPOCH else None)


def founders_deadline(admission: Admission) -> datetime | None:
    """Return when the first update stops waiting for founders. Before the first merge, there is no deadline yet."""
    start = wait_start(admission.update) if admission.update else None
    return start + FOUNDERS_WAIT if start else None
