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
    """Whether the running update is of the kind that waits for founders.

    The caller checks whether the policy lists any founders, and whether `founders_deadline` has passed.
    """
    update = admission.update
    if update is None or update.stage is Stage.ENDED:
        return False
    # Ask the update's record, not whether a final model exists now: two early founders suffice for a final head. The
    # number alone is not enough, because an established consortium starts again at 1 if its record is lost.
    is_first = update.number == 1 and not update.replaces_final_model
    has_default_wait = admission.policy.spec.generations.wait_seconds is None
    has_retraining = table.last_generation > 0
    counts_from = wait_start(update) or now
    is_clock_right = max(update.started_at, counts_from) <= now + MAX_CLOCK_SKEW
    # A patient's erasure has a deadline, so the top-up that it needs must not wait for founders.
    has_erasure = any(vector.name in admission.marks and vector.arrived_at > counts_from for vector in table.vectors)
    return is_first and has_default_wait and has_retraining and is_clock_right and not has_erasure


def wait_start(update: Update) -> datetime | None:
    """Return the time from which the ten days count: the policy's first merge, or None if there has been none yet.

    DataVector 0.21 does not record the first merge. An update that it has merged keeps the deadline that 0.21 has
    announced, which counts from the update's start.
    """
    return update.first_merged_at or (update.started_at if update.merged_at > UNIX_EPOCH else None)


def founders_deadline(admission: Admission) -> datetime | None:
    """Return when the first update stops waiting for founders. Before the first merge, there is no deadline yet."""
    start = wait_start(admission.update) if admission.update else None
    return start + FOUNDERS_WAIT if start else None
