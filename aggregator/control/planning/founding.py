"""The wait of a policy's first update for its *founders*, the expected members, whose agents start on different days.

Each latecomer would outdate the others' retraining, and cost one of them a top-up. So `TrainingPlan` asks for neither
until all have uploaded. First vectors are still merged meanwhile, so that clients have a model.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from aggregator.control.planning.admission import Admission
from aggregator.control.planning.slot_table import SlotTable
from aggregator.resources.common import MAX_CLOCK_SKEW
from aggregator.store.updates import Stage

FOUNDERS_WAIT = timedelta(days=10)


def founders_deadline(admission: Admission, table: SlotTable, now: datetime) -> datetime | None:
    """Return until when the running update waits for founders, if the policy lists any. That time may be over.

    None if the update has only the ordinary waits.
    """
    update = admission.update
    if update is None or update.stage is Stage.ENDED:
        return None
    # The record decides, not the current model: two founders suffice for a final head, and a withdrawal revokes it.
    # An established consortium has an update 1 too, if its record was lost.
    is_first = update.number == 1 and not update.replaces_final_model
    has_default_wait = admission.policy.spec.generations.wait_seconds is None
    has_retraining = table.last_generation > 0
    is_clock_right = update.started_at <= now + MAX_CLOCK_SKEW
    applies = is_first and has_default_wait and has_retraining and is_clock_right
    return update.started_at + FOUNDERS_WAIT if applies else None
