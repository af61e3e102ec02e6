"""Finds the step that a running update (training cycle) has reached, and the hospitals for which that step waits.

The steps are:

1. Collect the *first vectors*, which hospitals train from the base model, and merge them.
2. Have hospitals retrain from the merged model.
3. Fit the *final head* on the feature statistics that hospitals upload.
4. Choose decision thresholds from hospitals' evaluation results.

Normally a step waits up to `generations.waitSeconds` for the hospitals that have connected during the update. If the
policy lists `expectedMembers`, it waits only for the listed hospitals among them.

Some steps need a minimum number of answers. For example, an anonymous merge needs vectors from several hospitals. If
answers are missing and some agent can still supply them, the step waits longer, up to MAX_STALL. It then also waits for
hospitals that have not connected or are not listed.

Tests: tests/aggregator/control/planning/test_updates.py, tests/aggregator/control/planning/test_update_start.py.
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
    """A step of an update that is not finished yet.

    Attributes:
        hospitals: The hospitals for whose work the step waits.
        until: When the update goes on without those hospitals. None if the step has no deadline, for example while it
            waits for a merge job.
        delays_merge: Whether the next merge waits for this step too. An earlier merge would be wasted, because the
            awaited uploads would replace its version at once.
    """

    name: StepName
    hospitals: Collection[str] = ()
    until: datetime | None = None
    delays_merge: bool = False


def current_step(state: PolicyState, now: datetime) -> Step | None:
    """Return the first unfinished step of a policy's update, or None if the update has nothing left to wait for."""
    admission = state.admission
    if admission.update is None or admission.stage is Stage.ENDED:
        return None
    if admission.stage is Stage.COLLECTING:
        until = discard_future(admission.update.started_at, now) + state.policy.spec.generations.max_wait
        return Step(StepName.COLLECTING, admission.awaited(admission.unanswered), until) if now < until else None
    if admission.stage is Stage.MERGING:
        return _merging_step(admission.update, state, now)
    # Waiting makes sense only if further work can come. It can come from an agent that has polled at least once, from a
    # running merge job, or from an expected hospital that has not uploaded yet (a "missing founder").
    expects_work = state.agents or state.pending or state.training_plan.missing_founders(now)
    if not (state.hospitals and expects_work):
        return None
    if state.existing_version and state.existing_version.status.phase is Phase.FAILED:
        return None
    return next((step for step in _finishing_steps(state, now) if step.until is None or now < step.until), None)


def has_timed_out(state: PolicyState, now: datetime) -> bool:
    """Whether a step has reached its deadline without the minimum of answers that it needs for a result."""
    return bool(state.hospitals) and any(step.until and step.until <= now for step in _finishing_steps(state, now))


def _merging_step(update: Update, state: PolicyState, now: datetime) -> Step:
    """Return the step of an update that has collected vectors, but has not begun to merge them.

    For anonymity, too few new vectors cannot be merged. Another hospital is then asked to repeat its training with a
    new seed (a "top-up"). While the update waits for that vector, the step delays other merges. Otherwise late uploads
    for the previous model would produce an extra version, which this update would soon replace.
    """
    until = discard_future(update.started_at, now) + MAX_STALL
    is_unchanged = update.replaces_final_model and state.first_backbone == update.first_backbone
    expects_top_up = is_unchanged and now < until and state.training_plan.trainers(0, now) & state.agents.keys()
    return Step(StepName.COLLECTING, until=until, delays_merge=True) if expects_top_up else Step(StepName.COLLECTING)


def _finishing_steps(state: PolicyState, now: datetime) -> Iterator[Step]:
    """Yield the unfinished steps that follow an update's first merge, in order. Timed-out steps are included."""
    # 1. For each training round (generation) that is already merged, wait for hospitals to retrain from its model.
    for start, row in zip(state.built, state.training_plan.rows[1:], strict=False):
        yield from _wait_for_retraining(state, start, row, now)
    # A round still waits for hospitals in `expectedMembers`. This step needs no deadline, because `waits` returns only
    # the waits that have not expired.
    if state.training_plan.waits(now):
        yield Step(StepName.RETRAINING)

    # 2. Wait for the merge of the newest vectors.
    desired = state.desired_version
    siblings = _same_backbone(state, desired)
    if not siblings:
        yield Step(StepName.RETRAINING if desired.spec.start else StepName.COLLECTING)
        return

    # 3. Wait for hospitals' feature statistics of the merged backbone, and for the job that fits the final head.
    yield from _wait_for_statistics(state, siblings, now)
    version = state.existing_version
    if version is None or version not in state.ready:
        yield Step(StepName.HEAD)
        return

    # 4. Wait for hospitals to evaluate the final model, unless clients already get it.
    if not version.is_served:
        yield from _wait_for_results(state, version, now)


def _wait_for_retraining(state: PolicyState, start: ModelVersion, row: TableRow, now: datetime) -> Iterator[Step]:
    trainers = state.training_plan.trainers(row.number, now) & state.agents.keys()
    is_repair = state.update is not None and state.update.is_repair
    # For anonymity, new vectors are merged only in a cohort (a group of at least `min_cohort_size` hospitals). This
    # round must wait for a cohort if none of its vectors is merged yet. Otherwise a leftover vector can normally wait
    # for the next update. The exception is an update that repairs the model: its purpose is to merge that vector now.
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
    # A hospital that has no vector in the model may have connected only once, long ago. Wait for such a hospital only
    # if it has connected during this update.
    evaluators = _yet_to_evaluate(state, [version]) & {*version.hospitals, *state.admission.present}
    gate = state.policy.spec.gate
    lacks_results = gate is not None and len(state.evaluators.get(version.name, ())) < gate.min_hospitals
    if not lacks_results:
        evaluators = state.admission.awaited(evaluators)
    lacks_thresholds = version.name not in state.versions_with_thresholds
    return _wait(StepName.THRESHOLDS, state, evaluators, [version], now, is_needed=lacks_results or lacks_thresholds)


def _hospitals_to_move(state: PolicyState) -> set[str]:
    """After a change of base model, return the hospitals that must retrain before clients get the new model.

    The result is empty if the served version already belongs to the policy's current base model.
    """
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
    """Yield a step that waits for these hospitals' work on one of the `versions`, or nothing if no wait is needed.

    The wait starts when the earliest of the versions became Ready, but not before `update.merged_at`. If required work
    never came, the step is still yielded, with `until` in the past. `current_step` skips such a step, and
    `has_timed_out` looks for it.

    Args:
        is_needed: Whether the step cannot produce a result without these hospitals. It then waits longer, up to
            MAX_STALL, and also for hospitals that have not connected during this update.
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
    """Return the hospitals that are willing to evaluate, and have not reported on any of these versions.

    An older agent does not say whether it evaluates. It counts as willing if it has evaluated before, or if it accepts
    retraining.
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
