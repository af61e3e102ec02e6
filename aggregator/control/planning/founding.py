"""When a policy's first update waits for its *founders*: the expected members, whose agents start on different days.

Each late founder changes the merged model, so the others would have to repeat their retraining, and one of them would
have to train a top-up. To save that work, `TrainingPlan` asks for no retraining and no top-up until all founders have
uploaded. First vectors are still merged meanwhile, including those of corrected data, so that clients have a model.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from aggregator.control.planning.admission import Admission
from aggregator.control.planning.slot_table import SlotTable
from aggregator.resources.common import MAX_CLOCK_SKEW, UNIX_EPOCH
from aggregator.store.updates import Stage, Update

FOUNDERS_WAIT = timedelta(days=10)


def may_wait_for_founders(admission: Admission, table: SlotTable, now: datetime) -> bool:
    """Whether the running update is one that waits for founders: a policy's first update, with retraining.

    A policy that sets its own `waitSeconds` gets that ordinary wait instead. The caller checks whether the policy lists
    any founders, and whether `founders_deadline` has passed.
    """
    update = admission.update
    if update is None or update.stage is Stage.ENDED:
        return False
    # The update's record says whether clients had a final model when it began. The present model cannot tell, because
    # two early founders suffice for a final head.
    # `is_first` is not enough either: an established consortium starts again at update 1 if its record is lost.
    is_first = update.is_first and not update.replaces_final_model
    has_default_wait = admission.policy.spec.generations.wait_seconds is None
    has_retraining = table.last_generation > 0
    counts_from = wait_start(update) or now
    is_clock_right = max(update.started_at, counts_from) <= now + MAX_CLOCK_SKEW
    # A patient's erasure has a deadline, so the top-up that it needs must not wait for founders.
    has_erasure = any(vector.name in admission.marks and vector.arrived_at > counts_from for vector in table.vectors)
    return is_first and has_default_wait and has_retraining and is_clock_right and not has_erasure


def wait_start(update: Update) -> datetime | None:
    """Return the time from which the wait for founders counts: the policy's first merge; None if there was none yet.

    DataVector 0.21 did not record the first merge. If that release has merged for this update, the wait counts from the
    update's start, so that the deadline which 0.21 has announced still holds.
    """
    return update.first_merged_at or (update.started_at if update.merged_at > UNIX_EPOCH else None)


def founders_deadline(admission: Admission) -> datetime | None:
    """Return when the first update stops waiting for founders. Before the first merge, there is no deadline yet."""
    start = wait_start(admission.update) if admission.update else None
    return start + FOUNDERS_WAIT if start else None
