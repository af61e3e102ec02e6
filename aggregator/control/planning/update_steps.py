"""The step that a running update has reached, and the hospitals for which it waits.

    collecting first vectors -> retraining -> final head -> thresholds

A step waits `generations.waitSeconds` for the hospitals that have connected during the update; if the policy lists
`expectedMembers`, only for these. It waits longer, and for others too, only while it lacks the minimum for a result,
such as a cohort, and some agent can still supply that.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime, timedelta
from typing import NamedTuple

from aggregator.control.planning.debounce import discard_future
from aggregator.control.planning.final_head import MIN_HOSPITALS_FOR_HEAD
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.slot_table import TableRow
from aggregator.resources.update import StepName
from aggregator.resources.version import ModelVersion, Phase, newest_served
from aggregator.store.updates import Stage, Update

MAX_STALL = timedelta(days=35)  # long enough for agents that connect once a month


class Step(NamedTuple):
    """An unfinished step.

    Attributes:
        until: When it goes on without the `hospitals`; None while it waits for a merge or its cohort.
        delays_merge: Whether the next version waits too, as it would only be an interim one.
    """

    name: StepName
    hospitals: Collection[str] = ()
    until: datetime | None = None
    delays_merge: bool = False


def current_step(state: PolicyState, now: datetime) -> Step | None:
    """Return the first unfinished step of a policy's update, or None if it has none."""
    admission = state.admission
    if admission.update is None or admission.stage is Stage.ENDED:
        return None
    if admission.stage is Stage.COLLECTING:
        until = discard_future(admission.update.started_at, now) + state.policy.spec.generations.max_wait
        return Step(StepName.COLLECTING, admission.awaited(admission.unanswered), until) if now < until else None
    if admission.stage is Stage.MERGING:
        return _merging_step(admission.update, state, now)
    # From an agent that has ever polled, from a job, or from a founder.
    expects_work = state.agents or state.pending or state.training_plan.missing_founders(now)
    if not (state.hospitals and expects_work):
        return None
    if state.existing_version and state.existing_version.status.phase is Phase.FAILED:
        return None
    return next((step for step in _finishing_steps(state, now) if step.until is None or now < step.until), None)


def has_timed_out(state: PolicyState, now: datetime) -> bool:
    """Whether a step has given up waiting for its minimum."""
    return bool(state.hospitals) and any(step.until and step.until <= now for step in _finishing_steps(state, now))


def _merging_step(update: Update, state: PolicyState, now: datetime) -> Step:
    """While new first vectors wait for a top-up, late work on the previous model gives no version of its own."""
    until = discard_future(update.started_at, now) + MAX_STALL
    is_unchanged = update.replaces_final_model and state.first_backbone == update.first_backbone
    expects_top_up = is_unchanged and now < until and state.training_plan.trainers(0, now) & state.agents.keys()
    return Step(StepName.COLLECTING, until=until, delays_merge=True) if expects_top_up else Step(StepName.COLLECTING)


def _finishing_steps(state: PolicyState, now: datetime) -> Iterator[Step]:
    """Yield the unfinished steps after the first merge in their order, including those whose time is over."""
    # 1. Hospitals retrain from each generation that is built.
    for start, row in zip(state.built, state.training_plan.rows[1:], strict=False):
        yield from _wait_for_retraining(state, start, row, now)
    if state.training_plan.waits(now):  # for expected members; that wait has a deadline of its own
        yield Step(StepName.RETRAINING)

    # 2. The newest vectors are merged.
    desired = state.desired_version
    siblings = _same_backbone(state, desired)
    if not siblings:
        yield Step(StepName.RETRAINING if desired.spec.start else StepName.COLLECTING)
        return

    # 3. Hospitals send feature statistics of that backbone, and its final head is fitted.
    yield from _wait_for_statistics(state, siblings, now)
    version = state.existing_version
    if version is None or version not in state.ready:
        yield Step(StepName.HEAD)
        return

    # 4. Hospitals evaluate the model, unless clients have it already.
    if not version.is_served:
        yield from _wait_for_results(state, version, now)


def _wait_for_retraining(state: PolicyState, start: ModelVersion, row: TableRow, now: datetime) -> Iterator[Step]:
    trainers = state.training_plan.trainers(row.number, now) & state.agents.keys()
    is_repair = state.update is not None and state.update.is_repair
    # Otherwise a vector without a cohort can enter the next update. A repair is there to take it in now.
    lacks_cohort = not row.merged or (is_repair and bool(row.waiting))
    is_cohort_possible = len(trainers | row.hospitals) >= state.min_cohort_size
    blocks_new_base = bool((trainers & _hospitals_to_move(state)) - row.hospitals)
    is_needed = (lacks_cohort and is_cohort_possible) or blocks_new_base
    return _wait(StepName.RETRAINING, state, trainers, _same_backbone(state, start), now, is_needed=is_needed)


def _wait_for_statistics(state: PolicyState, siblings: Collection[ModelVersion], now: datetime) -> Iterator[Step]:
    desired = state.desired_version
    contributors = set(state.feature_statistics.get(desired.spec.backbone_id, ()))
    senders = _yet_to_evaluate(state, siblings).intersection(desired.hospitals) - contributors
    lacks_head = len(contributors) < MIN_HOSPITALS_FOR_HEAD
    is_head_possible = len(contributors | senders) >= MIN_HOSPITALS_FOR_HEAD
    return _wait(StepName.HEAD, state, senders, siblings, now, is_needed=lacks_head and is_head_possible)


def _wait_for_results(state: PolicyState, version: ModelVersion, now: datetime) -> Iterator[Step]:
    # A hospital outside the model may have come only once, so it counts only if it has connected during this update.
    evaluators = _yet_to_evaluate(state, [version]) & {*version.hospitals, *state.admission.present}
    gate = state.policy.spec.gate
    lacks_results = gate is not None and len(state.evaluators.get(version.name, ())) < gate.min_hospitals
    if not lacks_results:
        evaluators = state.admission.awaited(evaluators)
    lacks_thresholds = version.name not in state.versions_with_thresholds
    return _wait(StepName.THRESHOLDS, state, evaluators, [version], now, is_needed=lacks_results or lacks_thresholds)


def _hospitals_to_move(state: PolicyState) -> set[str]:
    """Return the hospitals without whose retraining clients keep the former base model."""
    served = newest_served(state.ready)
    if served is None or served.name in state.table.versions:
        return set()
    return set(served.latest_contributors).intersection(state.policy.spec.expected_members or served.hospitals)


def _wait(
    name: StepName,
    state: PolicyState,
    hospitals: set[str],
    versions: Collection[ModelVersion],
    now: datetime,
    *,
    is_needed: bool,
) -> Iterator[Step]:
    """Yield the step if it waits for these hospitals' work on one of the `versions`, or has waited in vain.

    A step that has waited in vain has its `until` in the past: `current_step` skips it, and `has_timed_out` finds it.

    Args:
        is_needed: Whether the step has no result without them. It then waits for absent hospitals too, and longer.
    """
    update = state.admission.update
    assert update  # noqa: S101  it has steps
    offered_at = min(version.status.ready_at or now for version in versions)
    since = discard_future(max(offered_at, update.merged_at), now)
    max_wait = state.policy.spec.generations.max_wait
    present = state.admission.awaited(hospitals & state.admission.present)
    if present and now < since + max_wait:
        yield Step(name, present, since + max_wait, delays_merge=update.replaces_final_model)
    elif is_needed and hospitals:
        yield Step(name, hospitals, since + max(max_wait, MAX_STALL))


def _same_backbone(state: PolicyState, version: ModelVersion) -> list[ModelVersion]:
    return [other for other in state.ready if other.spec.backbone_id == version.spec.backbone_id]


def _yet_to_evaluate(state: PolicyState, versions: Collection[ModelVersion]) -> set[str]:
    """Return the hospitals that evaluate releases, and have reported on none of these.

    Older agents do not say whether they evaluate, but one that retrains does.
    """
    names = {version.name for version in versions}
    willing = {
        hospital
        for hospital, agent in state.agents.items()
        if not agent.evaluation_refusal
        and (agent.last_evaluated or not agent.retraining_refusal)
        and agent.last_evaluated not in names
    }
    return willing.difference(*(state.evaluators.get(name, ()) for name in names))
