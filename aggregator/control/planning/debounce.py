"""Debounces uploads: delays a policy's next merge until uploads have paused, so that one merge covers them all.

Called by `versions._start_merge_when_due`, as its last check before it starts a merge.

After a restore from a backup or a long outage, the aggregator may have missed withdrawals of consent. Merges then also
wait for a grace period, in which hospitals send their withdrawals again.

Tests: tests/aggregator/control/planning/test_policy_state.py.
"""

from __future__ import annotations

from bisect import bisect_right
from datetime import datetime, timedelta

from aggregator.control.planning.policy_state import PolicyState
from aggregator.resources.common import MAX_CLOCK_SKEW, UNIX_EPOCH
from aggregator.resources.version import Phase


def merge_due_at(state: PolicyState, now: datetime) -> datetime | None:
    """Return when the policy's next merge is due, or None if it need not wait.

    Normally the merge is due once nothing has been uploaded for quietPeriodSeconds. If uploads keep coming, it is due
    maxWaitSeconds after the upload that gave it the minimum number of hospitals.

    The merge waits longer:

    - if hospitals in `expectedMembers` have yet to upload, and are too few to be merged anonymously on their own later
      (see `TrainingPlan.merge_held_until`);
    - after a restore or a long outage, until hospitals have had time to resend their withdrawals of consent.

    The merge skips the quiet period:

    - if it uses no new upload, for example after a change of the policy;
    - if the policy has no Ready or Pending model, for example after a withdrawal, and minHospitals is met even without
      the new uploads. A policy whose models are all Failed still waits.
    """
    due_at = _debounced_time(state, now)
    if now < state.replay_grace_until:
        return max(due_at or now, state.replay_grace_until)
    return due_at


def _debounced_time(state: PolicyState, now: datetime) -> datetime | None:
    """Return when the next merge is due, or None for "at once". `merge_due_at` lists the rules.

    The grace period after a restore or an outage is not applied here. The caller adds it.
    """
    trigger = state.policy.spec.trigger
    quiet_period = timedelta(seconds=trigger.quiet_period_seconds)
    max_wait = timedelta(seconds=trigger.max_wait_seconds)
    arrival_count = len(state.arrivals)

    phases = {version.status.phase for version in state.versions}
    has_no_model = phases.isdisjoint((Phase.READY, Phase.PENDING)) and phases != {Phase.FAILED}
    if has_no_model and len(state.hospitals) - arrival_count >= trigger.min_hospitals:
        return None

    if arrival_count:
        # For anonymity, a merge needs new vectors from at least `min_cohort_size` hospitals. So count `max_wait` from
        # the upload that reached this number, not from the first upload. The first may be weeks old, and the merge
        # would then start without any quiet period.
        cohort_size = min(state.min_cohort_size, arrival_count)
        wait_start = _nth_time(state.arrival_wait_starts, cohort_size - 1, now)
        if not state.start:
            wait_start = max(wait_start, _nth_time(state.hospital_wait_starts, trigger.min_hospitals - 1, now))
        last_arrival = _nth_time(state.arrival_times, arrival_count - 1, now)
        due_at = min(last_arrival + quiet_period, wait_start + max_wait)
        held_until = state.training_plan.merge_held_until(state.arrivals[0].spec.generation, now)
        return max(due_at, held_until or due_at)

    # No vector is new, so the merge would only refit the classification head on newly uploaded feature statistics. Wait
    # for a pause in those uploads too. (Guests are participants that send statistics but no vectors.)
    used_digests = {
        upload.digest
        for version in state.versions
        for upload in (*version.spec.feature_statistics, *version.spec.guests)
    }
    backbone = state.desired_version.spec.backbone_id
    feature_statistics = (*state.usable_statistics(backbone).values(), *state.usable_guests(backbone).values())
    times = [discard_future(upload.at, now) for upload in feature_statistics if upload.digest not in used_digests]
    if not times:
        return None
    return min(max(times) + quiet_period, min(times) + max_wait)


def discard_future(time: datetime, now: datetime) -> datetime:
    """Replace a timestamp from the future by the Unix epoch, so that a wrong clock cannot cause a long wait."""
    return time if time <= now + MAX_CLOCK_SKEW else UNIX_EPOCH


def _nth_time(sorted_times: list[datetime], index: int, now: datetime) -> datetime:
    """Return the time at `index` in a sorted list, treating times in the future as the Unix epoch.

    This equals `sorted(discard_future(time, now) for time in sorted_times)[index]`, but takes logarithmic time.
    """
    future_count = len(sorted_times) - bisect_right(sorted_times, now + MAX_CLOCK_SKEW)
    return UNIX_EPOCH if index < future_count else sorted_times[index - future_count]
