"""Erasures: a hospital removes a patient from the models without interrupting service.

A withdrawal revokes every model with the withdrawn uploads. So the hospital schedules it, and an update first builds a
model without the listed uploads. They are withdrawn once no model with them is in use, or else at the deadline.

Tests: tests/aggregator/control/planning/test_erasures.py, tests/aggregator/receiver/test_erasures.py,
tests/histories/test_erasures.py.
"""

from datetime import datetime, timedelta
from typing import NamedTuple

from aggregator.control.planning.actions import Action, CarryOutErasure, SaveErasure, WakeAt
from aggregator.control.planning.pins import last_pin_change
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.snapshot import Snapshot
from aggregator.resources.version import SERVED, ModelVersion, Phase, served_by_policy
from aggregator.store.scheduled_withdrawals import ScheduledWithdrawal

HANDOVER = timedelta(minutes=2)  # for servers to fetch and load the replacement


class Followers(NamedTuple):
    """The hospitals that may still be serving a model with listed uploads, and how long they have to move on."""

    hospitals: set[str]
    until: datetime


def plan_erasure(erasure: ScheduledWithdrawal, snapshot: Snapshot, now: datetime) -> Action:
    """Return the next action for a request that is not carried out yet."""
    is_released = any(map(erasure.is_in, filter(_may_be_in_use, snapshot.versions)))
    if now >= erasure.deadline or not is_released:
        return CarryOutErasure(erasure)
    if any(map(erasure.is_in, served_by_policy(snapshot.versions).values())):
        return WakeAt(erasure.deadline)
    by_policy = (awaited_followers(erasure, state, now) for state in snapshot.policy_states.values())
    if waits := [followers.until for followers in by_policy if followers.hospitals]:
        return WakeAt(min(erasure.deadline, *waits))
    if erasure.unneeded_at is None:
        return SaveErasure(erasure.model_copy(update={"unneeded_at": now}))
    due_at = min(erasure.deadline, max(erasure.unneeded_at, last_pin_change(snapshot.versions)) + HANDOVER)
    return CarryOutErasure(erasure) if now >= due_at else WakeAt(due_at)


def awaited_followers(erasure: ScheduledWithdrawal, state: PolicyState, now: datetime) -> Followers:
    """Hospitals have `generations.waitSeconds`, from when a newer model without the listed uploads is served."""
    merges = [*filter(_may_be_in_use, state.merges)]
    holding = [version.name for version in merges if erasure.is_in(version)]
    later = merges[merges.index(state.by_name[holding[0]]) :] if holding else []
    replacements = (version for version in later if version.name not in holding and _was_served(version))
    replaced_at = min(map(_served_since, replacements), default=None)
    if replaced_at:  # a pin may have kept clients from the replacement
        replaced_at = max(replaced_at, last_pin_change(merges))
    until = replaced_at + state.policy.spec.generations.max_wait if replaced_at else erasure.deadline
    hospitals = {name for name, agent in state.agents.items() if now < until and {*holding} & {*agent.releases}}
    return Followers(hospitals, until)


def _may_be_in_use(version: ModelVersion) -> bool:
    return version.status.ready_at is not None and version.status.phase is not Phase.REVOKED


def _was_served(version: ModelVersion) -> bool:
    """Whether a version is served, or probably was. A Superseded version's status no longer says so."""
    return version.is_served or (version.status.phase is Phase.SUPERSEDED and version.status.is_last)


def _served_since(version: ModelVersion) -> datetime:
    passed_gate_at = version.condition(SERVED).last_transition_time
    return max(version.status.ready_at or passed_gate_at, passed_gate_at)
