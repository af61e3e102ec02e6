"""Decides how long a policy's first training cycle waits for its *founders*, the hospitals in `expectedMembers`.

Founders often start on different days. Each late founder changes the merged model, so the others would have to retrain
from it again. And since anonymity forbids merging a vector alone, another hospital would have to train an extra vector.

To save that work, `TrainingPlan` asks for no retraining and no extra vectors until all founders have uploaded. It waits
at most ten days from the first merge. Vectors trained from the base model are still merged meanwhile, so that clients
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
    """Whether the running update (training cycle) may wait ten days for the hospitals in `expectedMembers` to upload.

    Only a policy's first update may, and only if hospitals will retrain from the merged model. A policy that sets
    `waitSeconds` waits for that time instead.

    The caller must still check that the policy lists such hospitals, and that `founders_deadline` has not passed.
    """
    update = admission.update
    if update is None or update.stage is Stage.ENDED:
        return False
    # `update.is_first` alone is not enough: the numbering of updates (training cycles) restarts at 1 if the saved state
    # is lost. So also check that clients had no finished model when this update began.
    is_first = update.is_first and not update.replaces_final_model
    has_default_wait = admission.policy.spec.generations.wait_seconds is None
    has_retraining = table.last_generation > 0
    counts_from = wait_start(update) or now
    is_clock_right = max(update.started_at, counts_from) <= now + MAX_CLOCK_SKEW
    # Erasing a patient has a deadline, so do not wait once a hospital has sent a vector that was trained without the
    # patient. `admission.marks` has the names of such vectors.
    has_erasure = any(vector.name in admission.marks and vector.arrived_at > counts_from for vector in table.vectors)
    return is_first and has_default_wait and has_retraining and is_clock_right and not has_erasure


def wait_start(update: Update) -> datetime | None:
    """Return the time of the policy's first merge, or None before it. The wait for `expectedMembers` counts from then.

    DataVector 0.21 did not save `first_merged_at`, and counted from `started_at`. So if 0.21 did the first merge,
    return `started_at`, which leaves the deadline unchanged.
    """
    return update.first_merged_at or (update.started_at if update.merged_at > UNIX_EPOCH else None)


def founders_deadline(admission: Admission) -> datetime | None:
    """Return when the policy stops waiting for its `expectedMembers` to join; None before its first merge."""
    start = wait_start(admission.update) if admission.update else None
    return start + FOUNDERS_WAIT if start else None
