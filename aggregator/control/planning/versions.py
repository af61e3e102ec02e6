"""Plans one policy's versions (merged models): when to build one, which one clients get, and which to retire.

Called by `planner.plan_round`. `_start_merge_when_due` decides whether a merge starts; `admission` decides which
vectors that merge may use. Next, the `executor` applies the actions. For a `RunJob` action, the job runner starts
`aggregator.job`.

The reconciler repeats planning and execution until only `WakeAt` actions are left. Version names are deterministic, so
planning again after a crash creates no duplicates.

To *supersede* a version is to retire it, whether or not another version replaces it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any

from aggregator.control.job_runner import MAX_ATTEMPTS, JobFailure
from aggregator.control.planning.actions import Action, CreateVersion, RecordEvaluations, RunJob, SaveStatus, WakeAt
from aggregator.control.planning.debounce import discard_future, merge_due_at
from aggregator.control.planning.input_status import mark_quarantined
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.release_gate import (
    gate_caveat,
    gate_failure_reason,
    missing_thresholds_reason,
    provisional_head_reason,
    unfinished_move_reason,
)
from aggregator.control.planning.update_steps import current_step
from aggregator.control.planning.withdrawn_results import approval_reason
from aggregator.resources.version import (
    JOB_FAILED,
    SERVED,
    Evaluation,
    HeadReport,
    ModelVersion,
    Phase,
    current_versions,
    newest_served,
)

TRANSIENT_RETRY_DELAY = timedelta(seconds=30)


def plan_versions(state: PolicyState, now: datetime) -> list[Action]:
    """Return the next actions that build, serve or retire a policy's versions (merged models), in execution order."""
    # 1. During a long outage, the aggregator may have missed withdrawals of consent. Do nothing until hospitals have
    # had time to send them again.
    if now < state.replay_grace_until:
        return [WakeAt(state.replay_grace_until)]

    # 2. Record failed merge jobs and lost weights files first, because they change which models must be built.
    if problems := _record_job_problems(state, now) or _supersede_without_weights(state, now):
        return problems

    # 3. Start a merge if one is due. Any action but `WakeAt` makes `state` outdated, so return early in that case. The
    # reconciler then plans again with a fresh state.
    creation = _start_merge_when_due(state, now)
    if not all(isinstance(action, WakeAt) for action in creation):
        return creation

    # 4. For each Pending (not yet built) version, start its merge job, or save the result if the job has finished.
    builds = [action for version in state.pending for action in _advance_pending(version, state, now)]

    # 5. Record hospitals' evaluation results, and let clients have the models that pass the release checks.
    decisions = plan_gate(state, now)

    # 6. Retire old models, and ask to be called again when a timeout expires.
    retirements = _retire_left_behind(state, now) or _enforce_history_limit(state, now)
    return [*creation, *builds, *decisions, *retirements, *_deadlines(state, now)]


def plan_gate(state: PolicyState, now: datetime) -> list[Action]:
    """Return the actions that record hospitals' new evaluation results. If there are none, apply the release gate.

    The release gate is the set of checks that a model must pass before clients get it. Results are recorded first, so
    that the model's status always shows the results on which the gate has decided.
    """
    return _record_new_evaluations(state) or _apply_gate(state, now)


def _deadlines(state: PolicyState, now: datetime) -> list[Action]:
    """Return a `WakeAt` for each of the policy's running timers, so that the planner runs again when it expires.

    The timers limit how long the policy waits for hospitals, or delay its next training cycle.
    """
    step = current_step(state, now)
    waits = (wait.until for wait in state.training_plan.waits(now).values())
    holds = (state.next_start.not_before(now), state.training_plan.corrections_held_until(now))
    return [WakeAt(time) for time in (*waits, *holds, step.until if step else None) if time]


def abandon_versions(versions: Iterable[ModelVersion], now: datetime) -> list[Action]:
    """Retire those of `versions` that are still Pending. The caller passes the versions whose policy was deleted."""
    pending = (version for version in versions if version.status.phase is Phase.PENDING)
    return [supersede(version, "its policy is gone", now) for version in pending]


def supersede(version: ModelVersion, message: str, now: datetime) -> SaveStatus:
    return SaveStatus(version.with_phase(Phase.SUPERSEDED, now=now, message=message))


def parse_evaluation(evaluation: Mapping[str, Any]) -> Evaluation:
    """Convert the `evaluation` entry of a model's `release.json` to the form used in a ModelVersion's status."""
    scores = {
        "site": _fill_balanced_accuracy(evaluation["site"]),  # the score on the aggregator's own labelled images
        "hospitals": {name: _fill_balanced_accuracy(score) for name, score in evaluation["hospitals"].items()},
        "all": _fill_balanced_accuracy(evaluation["all"]),
    }
    return Evaluation.model_validate(scores, extra="ignore")


def _fill_balanced_accuracy(score: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Return `score`, with the plain accuracy filled in for the balanced accuracy if that is None.

    The balanced accuracy is None if the evaluated patients cover fewer than two classes.
    """
    if score is None or score["balancedAccuracy"] is not None:
        return score
    return {**score, "balancedAccuracy": score["accuracy"], "balancedMargin": score["margin"]}


# --- Job failures -----------------------------------------------------------------------------------------------


def _record_job_problems(state: PolicyState, now: datetime) -> list[Action]:
    """Return the actions that write into each Pending version's status why its merge job has failed or is stuck.

    The message about a stuck job is cleared once the job makes progress again.
    """
    changed = []
    for version in state.pending:
        retry_at = version.status.retry_at
        failure = state.failures.get(version.name)
        trouble = state.troubles.get(version.name)
        # Record each failure only once. Recording it sets `retry_at` to a time after `failure.at`.
        if failure and (retry_at is None or retry_at <= failure.at):
            changed.append(apply_job_failure(version, failure))
        elif trouble:
            if (stuck := version.with_message(*trouble, now=now)) is not version:
                changed.append(stuck)
        elif version.has_trouble and version.name in state.running and retry_at is None:
            changed.append(version.with_message(Phase.PENDING.value, "", now=now))  # the job makes progress again
    return [SaveStatus(version) for version in changed]


def _supersede_without_weights(state: PolicyState, now: datetime) -> list[Action]:
    """Retire the Ready models whose weights file is lost but still needed, so that they are built again.

    The file is needed if hospitals may retrain from the model or evaluate it (`needed`), or if a pending merge builds
    on it (`starts`).
    """
    served = newest_served(state.ready)
    starts = {version.spec.start for version in state.pending}
    needed = {
        version.name
        for version in state.built
        if version is not served or version.spec.generation < state.table.last_generation
    }
    lost = state.without_weights & (needed | starts)
    return [
        supersede(version, "its weights are gone from the store", now)
        for version in state.ready
        if version.name in lost
    ]


def apply_job_failure(version: ModelVersion, failure: JobFailure) -> ModelVersion:
    """Return a copy of `version` that records its job's failure: Pending with a retry time, or finally Failed."""
    attempts = version.status.attempts
    if not failure.is_transient:
        attempts += failure.attempts_used
    if attempts >= MAX_ATTEMPTS:
        return version.with_phase(Phase.FAILED, now=failure.at, message=failure.message)
    delay = TRANSIENT_RETRY_DELAY if failure.is_transient else timedelta(seconds=2.0**attempts)
    return version.with_message(
        JOB_FAILED, failure.message, now=failure.at, attempts=attempts, retry_at=failure.at + delay
    )


# --- Starting a merge -------------------------------------------------------------------------------------------


def _start_merge_when_due(state: PolicyState, now: datetime) -> list[Action]:
    """Start a merge if conditions 1 to 4 below all hold.

    The merge builds `state.desired_version`, the model that the policy should have next, given its current inputs.
    Other Pending versions are then obsolete, and are retired.
    """
    # 1. The policy must be valid and not suspended, and enough hospitals must have a vector that can be merged.
    spec = state.policy.spec
    is_paused = state.spec_error or spec.suspend
    if is_paused or len(state.hospitals) < spec.trigger.min_hospitals:
        return []

    # 2. The desired model must not exist yet, unless it was retired (Superseded). A Failed one is not built again,
    # because the same inputs would fail again.
    desired = state.desired_version
    existing = state.existing_version
    if existing is not None and existing.status.phase is not Phase.SUPERSEDED:
        return [*_supersede_other_pending(existing, state, now), *_promote_to_newest(existing, state, now)]

    # 3. No other merge may be under way, unless its job has failed or is stuck. A merge takes only seconds. If each
    # upload cancelled the running merge, frequent uploads could keep any merge from finishing.
    has_healthy_build = any(version.name in state.reports or not version.has_trouble for version in state.pending)
    # Also wait if more uploads are expected. They would trigger another merge, and make this one obsolete.
    step = current_step(state, now)
    would_be_interim = step is not None and step.delays_merge
    if has_healthy_build or would_be_interim:
        return []

    # 4. Debounce: wait until uploads have paused for the policy's `quietPeriodSeconds`. If uploads keep coming, stop
    # waiting after `maxWaitSeconds`. `merge_due_at` lists the exceptions.
    due_at = merge_due_at(state, now)
    if due_at is not None and now < due_at:
        return [WakeAt(due_at)]

    # Only save the version as Pending here. `_advance_pending` starts its merge job when the planner next runs.
    creation: Action = CreateVersion(desired) if existing is None else SaveStatus(_reset_to_pending(existing, now))
    return [*_supersede_other_pending(desired, state, now), creation]


def _reset_to_pending(version: ModelVersion, now: datetime) -> ModelVersion:
    """Return a Pending copy of a retired version, so that it is built again. The last build's results are cleared."""
    return version.with_phase(
        Phase.PENDING, now=now, head=None, evaluation=None, weights_sha256="", release_digest="", ready_at=None
    )


def _supersede_other_pending(desired: ModelVersion, state: PolicyState, now: datetime) -> list[Action]:
    """Retire all Pending versions except `desired`, the one that the policy now wants.

    A version whose merge job has already finished (it is in `state.reports`) is kept, because its work is done.
    """
    return [
        supersede(version, f"overtaken by {desired.name}", now)
        for version in state.pending
        if version.name != desired.name and version.name not in state.reports
    ]


def _promote_to_newest(desired: ModelVersion, state: PolicyState, now: datetime) -> list[Action]:
    """If `desired` is Ready but another version became Ready later, make `desired` the newest by raising `ready_at`.

    Clients get the newest Ready version. So this is how they return to an older model, for example after a change of
    the policy is reverted.
    """
    ready_times = {version.name: version.status.ready_at for version in state.ready}
    desired_ready_at = ready_times.pop(desired.name, None)
    latest_other = max((ready_at for ready_at in ready_times.values() if ready_at), default=None)
    if desired_ready_at is None or latest_other is None or desired_ready_at > latest_other:
        return []
    ready_at = max(now, latest_other + timedelta(microseconds=1))
    promoted = desired.with_phase(Phase.READY, now=now, message=desired.status.message, ready_at=ready_at)
    return [SaveStatus(_hold_if_regression(promoted, state, now))]


def _hold_if_regression(newest: ModelVersion, state: PolicyState, now: datetime) -> ModelVersion:
    """Return `newest`, marked as held back from clients if it would be a step back from their current model.

    For example, it may still lack decision thresholds (see `_regression_reason`). If its Served condition already
    records a decision to serve it or hold it back, `newest` is returned unchanged.
    """
    reason = _regression_reason(newest, state)
    if reason and not newest.condition(SERVED).reason:
        return newest.with_gate_decision(reason, now=now)
    return newest


def _regression_reason(version: ModelVersion, state: PolicyState) -> str:
    """Return why clients should keep their current model (`served`) and not get `version` yet; "" if nothing objects.

    For example, `served` has decision thresholds and `version` has none yet. These checks apply even if the policy sets
    no release criteria in `spec.gate`.
    """
    served = newest_served(state.ready)
    if served and served.spec.generation > version.spec.generation and state.is_only_start_model(version):
        return f"it is only the parent model of generation {version.spec.generation + 1}"
    if served and (awaited := state.hold.awaited(version) - state.hold.awaited(served)):
        return f"since the restore, the withdrawals of {', '.join(sorted(awaited))} have not arrived"
    base = state.bases.get(version.spec.base_model_ref)
    return (
        unfinished_move_reason(version, served, state.policy, state.bases)
        or (provisional_head_reason(version, served, base) if base else "")
        or missing_thresholds_reason(version, served, state.versions_with_thresholds)
    )


# --- Existing versions ------------------------------------------------------------------------------------------


def _advance_pending(version: ModelVersion, state: PolicyState, now: datetime) -> list[Action]:
    """Return the next actions for a Pending version: run its merge job or, once that has finished, save the outcome."""
    if state.base and version.spec.base_model_ref != state.base.digest:
        return [supersede(version, "the policy has another base model now", now)]
    report = state.reports.get(version.name)
    if report is None:
        return _run_job_when_due(version, state, now)
    quarantines = _quarantine(report["outliers"], state, now)
    if quarantines:
        names = ", ".join(action.resource.name for action in quarantines)
        return [*quarantines, supersede(version, f"{names} is quarantined as an outlier and needs review", now)]
    # A report has a "failure" if the job found outliers and then could not build the model. No outlier is left to
    # quarantine here, for example because an administrator accepted them all, so another attempt would fail too.
    if "failure" in report:
        return [SaveStatus(version.with_phase(Phase.FAILED, now=now, message=report["failure"]))]
    if not state.preserves_cohorts(version):
        return [supersede(version, "together with another policy's new model it would reveal a hospital's vector", now)]
    head = HeadReport.model_validate(report["head"])
    ready = version.with_phase(
        Phase.READY,
        now=now,
        # If the classifier head was fitted on hospitals' feature statistics, `note` says whose were left out, and why.
        message=head.note if version.spec.feature_statistics else "",
        ready_at=now,
        head=head,
        evaluation=parse_evaluation(report["evaluation"]),
        weights_sha256=report["weights_sha256"],
    )
    if state.policy.spec.gate is None:
        return [SaveStatus(_hold_if_regression(ready, state, now))]
    return [SaveStatus(ready.with_gate_decision("no hospital has evaluated it yet", now=now))]


def _run_job_when_due(version: ModelVersion, state: PolicyState, now: datetime) -> list[Action]:
    if version.name in state.running:
        return []
    retry_at = version.status.retry_at
    if retry_at and now < discard_future(retry_at, now):
        return [WakeAt(retry_at)]
    return [RunJob(version.name)]


def _quarantine(outliers: Mapping[str, str], state: PolicyState, now: datetime) -> list[SaveStatus]:
    """Return the actions that quarantine (exclude from merges) the vectors that a merge job reported as outliers.

    `outliers` is {vector name: reason}. A vector that an administrator has accepted is skipped.
    """
    return [
        SaveStatus(mark_quarantined(vector, outliers[vector.name], now))
        for vector in state.vectors
        if vector.name in outliers and not vector.spec.accepted
    ]


def _record_new_evaluations(state: PolicyState) -> list[Action]:
    """Return a `RecordEvaluations` for each Ready model whose saved evaluation results are incomplete or outdated."""
    actions: list[Action] = []
    for version in state.ready:
        evaluation = version.status.evaluation
        recorded = evaluation.hospitals if evaluation else {}
        has_new_results = state.evaluators.get(version.name, frozenset()) - recorded.keys()
        if has_new_results or version.name in state.with_outdated_results:
            actions.append(RecordEvaluations(version.name))
    return actions


def _apply_gate(state: PolicyState, now: datetime) -> list[Action]:
    """Check again each model that is held back from clients, and return the actions that save changed decisions.

    A model is served once an administrator approves it, or once it passes all checks. While a model is held back,
    its Served condition says why.
    """
    if state.base is None:
        return []
    gate = state.policy.spec.gate
    served = newest_served(state.ready)
    actions: list[Action] = []
    for version in state.held_at_gate:
        hold_reason = ""
        approver = ""
        if gate and gate.approved == version.name:
            approver = gate.approved_by or "a person"
        else:
            if gate:
                failure = gate_failure_reason(
                    version, served, gate, state.bases, state.evaluation_results, state.thresholds
                )
                hold_reason = approval_reason(version) or failure
            hold_reason = hold_reason or _regression_reason(version, state)
        condition = version.condition(SERVED)
        has_decision_changed = condition.reason and condition.message != hold_reason
        if has_decision_changed:
            caveat = gate_caveat(version, gate, state.bases, state.evaluation_results)
            actions.append(
                SaveStatus(
                    version.with_gate_decision(hold_reason, now=now, approver=approver, caveat=caveat),
                    is_silent=bool(hold_reason),
                )
            )
    return actions


def _retire_left_behind(state: PolicyState, now: datetime) -> list[Action]:
    """Retire outdated models: those built from the policy's former base model.

    Nothing is retired while the model that clients get (`served`) is itself outdated. Once clients get an up-to-date
    model, the outdated ones must go, or clients would fall back to one of them if `served` were revoked.
    """
    served = newest_served(state.ready)
    if served is None or served.name not in state.table.versions:
        return []
    needed = {version.name for version in (*state.built, *state.held_at_gate)}
    starts = {version.spec.start for version in (served, *state.pending)}
    return [
        supersede(version, f"clients have moved on to {served.name}", now)
        for version in state.ready
        if version.name not in state.table.versions and version.name not in needed | starts
    ]


def _enforce_history_limit(state: PolicyState, now: datetime) -> list[Action]:
    """Retire the oldest Ready versions (merged models), so that no more than the policy's `historyLimit` remain.

    These are kept even beyond the limit:

    - The version that clients get, and the version that an administrator has approved.
    - The newest version that has its final classification head, but has not passed the policy's release gate yet.
    - The versions that the policy's current or next model is built on.
    - If the policy has hospitals retrain from merged models: the last version served before a hospital joined
      (`fallback`). Clients return to it if that hospital withdraws.
    """
    newest_first = sorted(state.ready, key=lambda version: (version.status.ready_at or now, version.name), reverse=True)
    limit = state.policy.spec.history_limit
    if len(newest_first) <= limit:
        return []
    newest = newest_first[0]
    kept = [newest_served(state.ready), *state.built]
    # Keep the newest model that has its final classification head but still awaits the release checks (`gate`). Newer
    # models with only a provisional head must not push it out.
    if state.policy.spec.gate:
        kept += current_versions(version for version in state.held_at_gate if version.has_final_head)
    if state.is_only_start_model(newest):
        kept += current_versions(state.table.versions.values())
    protected = {version.spec.start for version in (newest, *state.pending)}
    fallback = newest_served(version for version in state.ready if set(version.hospitals) < set(newest.hospitals))
    if fallback and state.table.last_generation:
        protected |= {fallback.name, fallback.spec.start}
    protected |= {state.policy.approved_version, *(version.name for version in kept if version)}
    excess = [version for version in newest_first[limit:] if version.name not in protected]
    return [supersede(version, "older than historyLimit", now) for version in excess]
