"""Finds the step that an update (a policy's cycle of merging and retraining) has reached, and whom it waits for.

The steps are:

1. Collect the vectors that hospitals train from the base model, and merge them.
2. Have hospitals retrain from the merged model.
3. Fit the classification head on the feature statistics that hospitals upload.
4. Choose decision thresholds from hospitals' evaluation results.

A step normally waits up to the policy's `generations.waitSeconds`. Step 1 waits for the hospitals that have not yet
said whether they have new images. Later steps wait only for hospitals that have connected during the update. If the
policy has an `expectedMembers` list, hospitals outside the list are not waited for.

Some uploads are essential: an anonymous merge, for example, is impossible without several vectors. A step that lacks
essential uploads waits longer, up to MAX_STALL, for any hospital that could supply them.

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

MAX_STALL = timedelta(days=35)  # the longest wait for essential uploads; some hospitals connect only once a month


class Step(NamedTuple):
    """An unfinished step of an update (a policy's cycle of merging and retraining).

    Attributes:
        hospitals: The hospitals whose uploads the step is waiting for.
        until: When the update goes on without those hospitals. None if the step has no deadline, for example while it
            waits for a merge job.
        delays_merge: Whether the next merge must wait for this step. A model merged now would be obsolete as soon as
            the awaited uploads arrive.
    """

    name: StepName
    hospitals: Collection[str] = ()
    until: datetime | None = None
    delays_merge: bool = False


def current_step(state: PolicyState, now: datetime) -> Step | None:
    """Return the first unfinished step of the policy's update (its cycle of merging and retraining).

    None if no update is running, or if the update has nothing left to wait for.
    """
    admission = state.admission
    if admission.update is None or admission.stage is Stage.ENDED:
        return None
    if admission.stage is Stage.COLLECTING:
        until = discard_future(admission.update.started_at, now) + state.policy.spec.generations.max_wait
        return Step(StepName.COLLECTING, admission.awaited(admission.unanswered), until) if now < until else None
    if admission.stage is Stage.MERGING:
        return _merging_step(admission.update, state, now)
    # Keep waiting only if something can still deliver a result: a hospital's agent that has connected before, a pending
    # merge, or a hospital in the policy's `expectedMembers` that has not uploaded yet (`missing_founders`).
    expects_work = state.agents or state.pending or state.training_plan.missing_founders(now)
    if not (state.hospitals and expects_work):
        return None
    if state.existing_version and state.existing_version.status.phase is Phase.FAILED:
        return None
    return next((step for step in _finishing_steps(state, now) if step.until is None or now < step.until), None)


def has_timed_out(state: PolicyState, now: datetime) -> bool:
    """Whether the deadline of a step (such as retraining) has passed without the uploads that the step needs."""
    return bool(state.hospitals) and any(step.until and step.until <= now for step in _finishing_steps(state, now))


def _merging_step(update: Update, state: PolicyState, now: datetime) -> Step:
    """Return the current step of an update (cycle of merging and retraining) whose first merge has not begun.

    Normally the step just waits for that merge, without a deadline.

    If there are too few new vectors to merge anonymously, a hospital without a new vector is asked to train an extra
    one (a "top-up"). If clients already have a finished model, the step then delays all merges until the top-up
    arrives, for up to MAX_STALL. A model merged before that would soon be obsolete.
    """
    until = discard_future(update.started_at, now) + MAX_STALL
    is_unchanged = update.replaces_final_model and state.first_backbone == update.first_backbone
    expects_top_up = is_unchanged and now < until and state.training_plan.trainers(0, now) & state.agents.keys()
    return Step(StepName.COLLECTING, until=until, delays_merge=True) if expects_top_up else Step(StepName.COLLECTING)


def _finishing_steps(state: PolicyState, now: datetime) -> Iterator[Step]:
    """Yield, in order, the unfinished steps between merging hospitals' initial vectors and serving the final model.

    A step is yielded even if its deadline has passed.
    """
    # 1. Wait for hospitals to retrain from each merged model (`start`). `row` is the round of training that follows it.
    for start, row in zip(state.built, state.training_plan.rows[1:], strict=False):
        yield from _wait_for_retraining(state, start, row, now)
    # Also wait while a round of training lacks vectors from hospitals in the policy's `expectedMembers`. The step needs
    # no deadline, because `waits(now)` leaves out expired waits.
    if state.training_plan.waits(now):
        yield Step(StepName.RETRAINING)

    # 2. Wait until the newest vectors are merged, that is, until some Ready model has the desired backbone.
    desired = state.desired_version
    siblings = _same_backbone(state, desired)
    if not siblings:
        yield Step(StepName.RETRAINING if desired.spec.start else StepName.COLLECTING)
        return

    # 3. Wait for hospitals to upload feature statistics, and then for the job that fits the classification head.
    yield from _wait_for_statistics(state, siblings, now)
    version = state.existing_version
    if version is None or version not in state.ready:
        yield Step(StepName.HEAD)
        return

    # 4. Wait for hospitals to evaluate the finished model, unless it is already served to clients.
    if not version.is_served:
        yield from _wait_for_results(state, version, now)


def _wait_for_retraining(state: PolicyState, start: ModelVersion, row: TableRow, now: datetime) -> Iterator[Step]:
    trainers = state.training_plan.trainers(row.number, now) & state.agents.keys()
    is_repair = state.update is not None and state.update.is_repair
    # For anonymity, new vectors are merged only in a cohort: a group from at least `min_cohort_size` hospitals. This
    # round of training cannot do without a new cohort in two cases:
    # - None of its vectors can be merged yet.
    # - The model is being rebuilt after a lost input or an administrator's action (`is_repair`), and should include a
    #   vector that has no cohort yet (`row.waiting`).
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
    # Wait only for hospitals that contributed to the model, or have connected since this cycle of merging and
    # retraining began (`present`). Any other hospital may have connected just once, long ago.
    evaluators = _yet_to_evaluate(state, [version]) & {*version.hospitals, *state.admission.present}
    gate = state.policy.spec.gate
    lacks_results = gate is not None and len(state.evaluators.get(version.name, ())) < gate.min_hospitals
    if not lacks_results:
        evaluators = state.admission.awaited(evaluators)
    lacks_thresholds = version.name not in state.versions_with_thresholds
    return _wait(StepName.THRESHOLDS, state, evaluators, [version], now, is_needed=lacks_results or lacks_thresholds)


def _hospitals_to_move(state: PolicyState) -> set[str]:
    """After a change of base model, return the hospitals that must retrain before clients are switched to the new one.

    The result is empty if no model is served, or if the served model is already built on the new base model.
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
    """Yield at most one step, which waits for `hospitals` to do their work (such as retraining) on `versions`.

    Normally the step waits up to `max_wait`, and only for hospitals that have connected during the current update
    (cycle of merging and retraining). Nothing is yielded if there is nobody to wait for.

    Args:
        is_needed: Whether the work of `hospitals` is essential. If so, a longer wait follows the normal one. It covers
            all `hospitals`, connected or not, and lasts up to MAX_STALL. The longer wait is yielded even after its
            deadline, so that `has_timed_out` can find it.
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
    """Return the hospitals that are willing to evaluate models, but have not evaluated any of `versions`.

    A hospital is unwilling if its agent declines to evaluate. Older agents do not report that, so a hospital also
    counts as unwilling if it declines retraining and has never evaluated a model.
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
