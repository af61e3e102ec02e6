"""Plans the life of one policy's versions: when to merge, which version to serve, and which versions to retire.

Called by `planner.plan_round`. `_start_merge_when_due` decides whether a merge starts; `admission` decides which
vectors that merge may use. Next, the `executor` applies the actions. For a `RunJob` action, the job runner starts
`aggregator.job`.

Version names are deterministic, so planning again after a crash yields the same resources. The caller executes the
actions and plans again, until only `WakeAt` actions are left.

To *supersede* a version is to retire it, whether or not another version replaces it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any

from aggregator.control.job_runner import MAX_ATTEMPTS, JobFailure
from aggregator.control.planning.actions import Action, CreateVersion, RecordEvaluations, RunJob, SaveStatus, WakeAt
from aggregator.control.planning.chains import is_left_behind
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
    """Return a policy's next actions, in execution order."""
    # 1. After a restore or an outage, give hospitals time to resend their withdrawals.
    if now < state.replay_grace_until:
        return [WakeAt(state.replay_grace_until)]

    # 2. Record failed jobs and lost weights first, because they change which versions must be built.
    if problems := _record_job_problems(state, now) or _supersede_without_weights(state, now):
        return problems

    # 3. Start a merge if one is due. That changes the list of versions, so leave the later steps to the next pass.
    creation = _start_merge_when_due(state, now)
    if not all(isinstance(action, WakeAt) for action in creation):
        return creation

    # 4. For each Pending version, start its merge job, or apply the report of its finished job.
    builds = [action for version in state.pending for action in _advance_pending(version, state, now)]

    # 5. Record hospitals' evaluation results, and serve the versions that pass the release gate.
    decisions = plan_gate(state, now)

    # 6. Retire old versions, and wake up at the next deadline.
    retirements = _retire_left_behind(state, now) or _enforce_history_limit(state, now)
    return [*creation, *builds, *decisions, *retirements, *_deadlines(state, now)]


def plan_gate(state: PolicyState, now: datetime) -> list[Action]:
    """Return the actions that record new evaluation results or, if none are new, that apply the release gate.

    The release gate decides whether clients may get a version. It runs only once all results are recorded, so that it
    never decides on results that the version's status does not show yet.
    """
    return _record_new_evaluations(state) or _apply_gate(state, now)


def _deadlines(state: PolicyState, now: datetime) -> list[Action]:
    """Return a `WakeAt` for the end of each wait for hospitals, and of the minimum interval between updates."""
    step = current_step(state, now)
    waits = (wait.until for wait in state.training_plan.waits(now).values())
    holds = (state.next_start.not_before(now), state.training_plan.corrections_held_until(now))
    return [WakeAt(time) for time in (*waits, *holds, step.until if step else None) if time]


def abandon_versions(versions: Iterable[ModelVersion], now: datetime) -> list[Action]:
    """Supersede the Pending versions of a deleted policy."""
    pending = (version for version in versions if version.status.phase is Phase.PENDING)
    return [supersede(version, "its policy is gone", now) for version in pending]


def supersede(version: ModelVersion, message: str, now: datetime) -> SaveStatus:
    return SaveStatus(version.with_phase(Phase.SUPERSEDED, now=now, message=message))


def parse_evaluation(evaluation: Mapping[str, Any]) -> Evaluation:
    """Convert the `evaluation` entry of `release.json` to the `Evaluation` that a version's status holds."""
    scores = {
        "site": _fill_balanced_accuracy(evaluation["site"]),  # the score on the aggregator's own labelled images
        "hospitals": {name: _fill_balanced_accuracy(score) for name, score in evaluation["hospitals"].items()},
        "all": _fill_balanced_accuracy(evaluation["all"]),
    }
    return Evaluation.model_validate(scores, extra="ignore")


def _fill_balanced_accuracy(score: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Use the plain accuracy where the balanced accuracy is undefined.

    It is undefined if fewer than two classes occur among the evaluated patients.
    """
    if score is None or score["balancedAccuracy"] is not None:
        return score
    return {**score, "balancedAccuracy": score["accuracy"], "balancedMargin": score["margin"]}


# --- Job failures -----------------------------------------------------------------------------------------------


def _record_job_problems(state: PolicyState, now: datetime) -> list[Action]:
    """Write into each Pending version's status why its job has failed or is stuck.

    The message about a stuck job is cleared once the job makes progress again.
    """
    changed = []
    for version in state.pending:
        retry_at = version.status.retry_at
        failure = state.failures.get(version.name)
        trouble = state.troubles.get(version.name)
        # Record each failure only once. A `retry_at` later than the failure shows that it is already recorded.
        if failure and (retry_at is None or retry_at <= failure.at):
            changed.append(apply_job_failure(version, failure))
        elif trouble:
            if (stuck := version.with_message(*trouble, now=now)) is not version:
                changed.append(stuck)
        elif version.has_trouble and version.name in state.running and retry_at is None:
            changed.append(version.with_message(Phase.PENDING.value, "", now=now))  # the job makes progress again
    return [SaveStatus(version) for version in changed]


def _supersede_without_weights(state: PolicyState, now: datetime) -> list[Action]:
    """Retire the Ready versions whose weights file is lost but still needed, so that they are built again.

    Hospitals need the weights to retrain from the version or to evaluate it. Merge jobs need them to build on it.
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
    """Return the version after its job failed: Pending with a retry time, or Failed if no attempt is left."""
    attempts = version.status.attempts
    if not failure.is_transient:
        attempts += failure.attempts_used
    if attempts >= MAX_ATTEMPTS:
        return version.with_phase(Phase.FAILED, now=failure.at, message=failure.message)
    delay = TRANSIENT_RETRY_DELAY if failure.is_transient else timedelta(seconds=2.0**attempts)
    return version.with_message(
        JOB_FAILED, failure.message, now=failure.at, attempts=attempts, retry_at=failure.at + delay
    )


# --- The desired version ----------------------------------------------------------------------------------------


def _start_merge_when_due(state: PolicyState, now: datetime) -> list[Action]:
    """Start a merge if one is due: create or rebuild `state.desired_version`, and retire the other Pending versions."""
    # 1. The policy is valid and not suspended, and enough hospitals have a vector that may be merged.
    spec = state.policy.spec
    is_paused = state.spec_error or spec.suspend
    if is_paused or len(state.hospitals) < spec.trigger.min_hospitals:
        return []

    # 2. No version with these inputs exists yet. A Failed version counts as existing, because the same inputs would
    # fail again.
    desired = state.desired_version
    existing = state.existing_version
    if existing is not None and existing.status.phase is not Phase.SUPERSEDED:
        return [*_supersede_other_pending(existing, state, now), *_promote_to_newest(existing, state, now)]

    # 3. No other merge is under way. Let a healthy running merge finish first, which takes seconds. If each upload
    # cancelled the running merge, frequent uploads could keep any model from becoming Ready.
    has_healthy_build = any(version.name in state.reports or not version.has_trouble for version in state.pending)
    # The merge also waits if the update expects further uploads, which would replace this version at once.
    step = current_step(state, now)
    would_be_interim = step is not None and step.delays_merge
    if has_healthy_build or would_be_interim:
        return []

    # 4. Uploads have paused for quietPeriodSeconds, or maxWaitSeconds have passed (see `merge_due_at`).
    due_at = merge_due_at(state, now)
    if due_at is not None and now < due_at:
        return [WakeAt(due_at)]

    # The version becomes Pending. In the next pass, `_advance_pending` starts its job.
    creation: Action = CreateVersion(desired) if existing is None else SaveStatus(_reset_to_pending(existing, now))
    return [*_supersede_other_pending(desired, state, now), creation]


def _reset_to_pending(version: ModelVersion, now: datetime) -> ModelVersion:
    """Prepare a Superseded version for a rebuild, by clearing the status fields that describe its erased files."""
    return version.with_phase(
        Phase.PENDING, now=now, head=None, evaluation=None, weights_sha256="", release_digest="", ready_at=None
    )


def _supersede_other_pending(desired: ModelVersion, state: PolicyState, now: datetime) -> list[Action]:
    """Supersede all Pending versions other than the desired version.

    A version whose job has already finished is spared, because it only needs its status to be saved.
    """
    return [
        supersede(version, f"overtaken by {desired.name}", now)
        for version in state.pending
        if version.name != desired.name and version.name not in state.reports
    ]


def _promote_to_newest(desired: ModelVersion, state: PolicyState, now: datetime) -> list[Action]:
    """If the desired version is Ready but not the newest, make it the newest by moving its `ready_at` forward.

    This is needed, for example, when a change of the policy is reverted. The policy then wants an older version again,
    but clients get the newest Ready version.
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
    """Return the newest Ready version, marked as held back if serving it would be a step back for clients.

    `_regression_reason` decides what is a step back. If the version already has a Served condition, the decision has
    been made before, and the version is returned unchanged.
    """
    reason = _regression_reason(newest, state)
    if reason and not newest.condition(SERVED).reason:
        return newest.with_gate_decision(reason, now=now)
    return newest


def _regression_reason(version: ModelVersion, state: PolicyState) -> str:
    """Return why replacing the served version with `version` would be a step back for clients; "" if it would not.

    These checks apply even if the policy has no release gate.
    """
    served = newest_served(state.ready)
    if served and served.spec.generation > version.spec.generation and state.is_only_start_model(version):
        return f"it is only the parent model of generation {version.spec.generation + 1}"
    base = state.bases.get(version.spec.base_model_ref)
    return (
        unfinished_move_reason(version, served, state.policy, state.bases)
        or (provisional_head_reason(version, served, base) if base else "")
        or missing_thresholds_reason(version, served, state.versions_with_thresholds)
    )


# --- Existing versions ------------------------------------------------------------------------------------------


def _advance_pending(version: ModelVersion, state: PolicyState, now: datetime) -> list[Action]:
    """Run a Pending version's job, or apply the report that the finished job wrote."""
    if state.base and version.spec.base_model_ref != state.base.digest:
        return [supersede(version, "the policy has another base model now", now)]
    report = state.reports.get(version.name)
    if report is None:
        return _run_job_when_due(version, state, now)
    quarantines = _quarantine(report["outliers"], state, now)
    if quarantines:
        names = ", ".join(action.resource.name for action in quarantines)
        return [*quarantines, supersede(version, f"{names} is quarantined as an outlier and needs review", now)]
    # The job failed, and there is no outlier left to quarantine: an administrator has accepted any that it reported.
    if "failure" in report:
        return [SaveStatus(version.with_phase(Phase.FAILED, now=now, message=report["failure"]))]
    if not state.preserves_cohorts(version):
        return [supersede(version, "together with another policy's new model it would reveal a hospital's vector", now)]
    head = HeadReport.model_validate(report["head"])
    ready = version.with_phase(
        Phase.READY,
        now=now,
        # The head's note says which hospitals' feature statistics were left out, and why.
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
    """Quarantine the `outliers` ({vector name: reason}) that a job reported, unless an administrator accepted them."""
    return [
        SaveStatus(mark_quarantined(vector, outliers[vector.name], now))
        for vector in state.vectors
        if vector.name in outliers and not vector.accepted
    ]


def _record_new_evaluations(state: PolicyState) -> list[Action]:
    """Record evaluation results that are in the store but not yet in a Ready version's status."""
    actions: list[Action] = []
    for version in state.ready:
        evaluation = version.status.evaluation
        recorded = evaluation.hospitals if evaluation else {}
        has_new_results = state.evaluators.get(version.name, frozenset()) - recorded.keys()
        if has_new_results or version.name in state.with_outdated_results:
            actions.append(RecordEvaluations(version.name))
    return actions


def _apply_gate(state: PolicyState, now: datetime) -> list[Action]:
    """Serve the held-back versions that now pass all checks. For the others, save the reason if it has changed."""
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
    """Supersede the versions that belong to a former base model, or that DataVector 0.15 or older has built.

    This happens only once clients get a version of neither kind. If the old versions stayed Ready, clients would fall
    back to one of them when the served version is revoked.
    """
    served = newest_served(state.ready)
    if served is None or is_left_behind(served, state.table):
        return []
    needed = {version.name for version in (*state.built, *state.held_at_gate)}
    starts = {version.spec.start for version in (served, *state.pending)}
    return [
        supersede(version, f"clients have moved on to {served.name}", now)
        for version in state.ready
        if is_left_behind(version, state.table) and version.name not in needed | starts
    ]


def _enforce_history_limit(state: PolicyState, now: datetime) -> list[Action]:
    """Supersede the oldest Ready versions, so that no more than the policy's `historyLimit` remain.

    Some versions are kept beyond the limit:

    - The served version, and the manually approved version.
    - The newest finished model that the release gate holds back. "Finished" means that its head is fitted on hospitals'
      feature statistics.
    - The versions from which the next version is built.
    - The last version that was served before a hospital joined, if the policy has retraining. Clients fall back to that
      version if the new hospital withdraws.
    """
    newest_first = sorted(state.ready, key=lambda version: (version.status.ready_at or now, version.name), reverse=True)
    limit = state.policy.spec.history_limit
    if len(newest_first) <= limit:
        return []
    newest = newest_first[0]
    kept = [newest_served(state.ready), *state.built]
    # Keep the finished model that waits to pass the release gate, even if newer, unfinished models exist.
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
