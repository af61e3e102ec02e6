"""Builds the version that an update asks for, decides which version clients get, and retires old ones.

For a `RunJob` action, the job runner starts `aggregator.job`. To *supersede* a version is to retire it, whether or not
another version replaces it.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any

from aggregator.control.job_runner import MAX_ATTEMPTS, JobFailure
from aggregator.control.planning.actions import Action, RecordEvaluations, RunJob, SaveStatus, WakeAt
from aggregator.control.planning.cohorts import missing_from_cohort
from aggregator.control.planning.input_status import mark_quarantined
from aggregator.control.planning.pins import plan_pin
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.release_gate import (
    gate_caveat,
    missing_thresholds_reason,
    unfinished_move_reason,
)
from aggregator.control.planning.withdrawn_results import approval_reason
from aggregator.resources.common import UNIX_EPOCH, discard_future
from aggregator.resources.update import StepName
from aggregator.resources.version import (
    JOB_FAILED,
    SERVED,
    Evaluation,
    ModelVersion,
    Phase,
    newest_passed,
    newest_ready,
    versions_to_evaluate,
)

TRANSIENT_RETRY_DELAY = timedelta(seconds=30)


def plan_versions(state: PolicyState, now: datetime) -> list[Action]:
    """Return the next actions that build, serve or retire a policy's versions, in execution order."""
    # 1. During a long outage, the aggregator may have missed withdrawals of consent. Do nothing until hospitals have
    # had time to send them again, except to follow a pin, whose version clients can download anyway.
    if changes := plan_pin(state, now):
        return changes
    if now < state.replay_grace_until:
        return [WakeAt(state.replay_grace_until)]

    # 2. Record failed jobs, lost weights and the end of an update first, because they change what follows.
    if changes := _record_job_problems(state, now) or _supersede_without_weights(state, now) or _end_interim(state):
        return changes

    # 3. Start the job of a Pending version, or save its result.
    builds = [action for version in state.pending for action in _advance_pending(version, state, now)]

    # 4. Record evaluation results before the gate decides, so that a version's status shows what it has decided on.
    decisions = _record_new_evaluations(state) or _apply_gate(state, now)

    # 5. Retire old versions.
    return [*builds, *decisions, *(_retire_left_behind(state, now) or _enforce_history_limit(state, now))]


def mark_as_last(state: PolicyState, version: ModelVersion, now: datetime) -> list[Action]:
    """Make a Ready version its update's last model, unless it is already.

    A version from an earlier update, as after a change of the policy is reverted, becomes the newest again.
    """
    last = version.with_status(is_last=True)
    if version is not state.merges[-1]:
        last = last.with_status(ready_at=_newest_time(state, now))
        if not version.status.is_last:  # clients may have had it as an interim model, which passes fewer checks
            last = _held_if_needed(last, state, now)
    return [] if last is version else [SaveStatus(last, is_silent=True)]


def finish(version: ModelVersion) -> SaveStatus:
    """Unmark an interim version. From then on, its release keeps its thresholds and calibration."""
    return SaveStatus(version.with_status(is_interim=False), is_silent=True)


def reset_to_pending(version: ModelVersion, now: datetime) -> ModelVersion:
    """Return a Pending copy of a superseded version, so that it is built again."""
    # A new Ready condition gets a new time, which tells the job runner that a finished job is from an earlier build.
    return version.with_status({"Ready": None}, now).with_phase(
        Phase.PENDING, now=now, evaluation=None, weights_sha256="", release_digest="", ready_at=None, is_last=False
    )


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
    """Retire the update's version if hospitals need its lost weights. The next update builds it again."""
    update = state.update
    if update is None or update.version not in state.without_weights:
        return []
    version = state.by_name[update.version]
    is_needed = update.step is StepName.RETRAINING or version is not state.newest_passed
    return [supersede(version, "its weights are gone from the store", now)] if is_needed else []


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


# --- Building ---------------------------------------------------------------------------------------------------


def _advance_pending(version: ModelVersion, state: PolicyState, now: datetime) -> list[Action]:
    """Run a Pending version's job or, once that has finished, save the outcome."""
    if state.update is None or version.name != state.update.pending_version:
        return [supersede(version, "its update no longer needs it", now)]
    if state.erasure_deadline(version) and not version.spec.start:
        return [supersede(version, "an erasure lists one of its vectors", now)]
    report = state.reports.get(version.name)
    if report is None:
        return _run_job_when_due(version, state, now)
    if quarantines := _quarantine(report["outliers"], state, now):
        names = ", ".join(action.resource.name for action in quarantines)
        return [*quarantines, supersede(version, f"{names} is quarantined as an outlier and needs review", now)]
    # A report has a "failure" if the job found outliers and then could not build the model. No outlier is left to
    # quarantine here, for example because an administrator accepted them all, so another attempt would fail too.
    if "failure" in report:
        return [SaveStatus(version.with_phase(Phase.FAILED, now=now, message=report["failure"]))]
    if missing_from_cohort(state, version):  # because of another policy's merge, or of a restore
        return [supersede(version, "its vectors are no longer a cohort of new ones", now)]
    ready = version.with_phase(
        Phase.READY,
        now=now,
        ready_at=_newest_time(state, now),
        is_interim=True,
        evaluation=parse_evaluation(report["evaluation"]),
        weights_sha256=report["weights_sha256"],
    )
    return [SaveStatus(_held_if_needed(ready, state, now))]


def _newest_time(state: PolicyState, now: datetime) -> datetime:
    """Return a `ready_at` that makes a version the policy's newest, even if the clock has gone back."""
    latest = state.merges[-1].status.ready_at if state.merges else None
    return max(now, (latest or UNIX_EPOCH) + timedelta(microseconds=1))


def _run_job_when_due(version: ModelVersion, state: PolicyState, now: datetime) -> list[Action]:
    if version.name in state.running:
        return []
    retry_at = version.status.retry_at
    if retry_at and now < discard_future(retry_at, now):
        return [WakeAt(retry_at)]
    return [RunJob(version.name)]


def _quarantine(outliers: Mapping[str, str], state: PolicyState, now: datetime) -> list[SaveStatus]:
    """Quarantine a job's `outliers`, {vector name: reason}, except those that an administrator has accepted."""
    return [
        SaveStatus(mark_quarantined(vector, outliers[vector.name], now))
        for vector in state.vectors
        if vector.name in outliers and not vector.spec.accepted
    ]


# --- Serving ----------------------------------------------------------------------------------------------------


def _end_interim(state: PolicyState) -> list[Action]:
    """Finish the interim versions whose update has ended without finishing them, as when another has replaced it."""
    update = state.policy.status.update
    is_running = bool(update and update.is_running)

    def is_due(version: ModelVersion) -> bool:
        if not version.status.is_last:
            return not is_running
        if update and is_running and version.name == update.version:
            return False
        # Finishing would let it replace the clients' model. Hospitals go on evaluating it until there is a newer one.
        is_fit = state.has_enough_results(version) and not state.erasure_deadline(version)
        return version.is_served or is_fit or version.status.phase is not Phase.READY

    return [finish(version) for version in state.versions if version.status.is_interim and is_due(version)]


def _record_new_evaluations(state: PolicyState) -> list[Action]:
    """Return a `RecordEvaluations` for each Ready model whose saved evaluation results are incomplete or outdated."""
    actions: list[Action] = []
    for version in state.ready:
        evaluation = version.status.evaluation
        recorded = evaluation.hospitals if evaluation else {}
        left_out = state.hold.left_out(version)
        has_new_results = state.evaluators.get(version.name, frozenset()) - recorded.keys() - left_out
        if has_new_results or version.name in state.with_outdated_results:
            actions.append(RecordEvaluations(version.name))
    return actions


def _apply_gate(state: PolicyState, now: datetime) -> list[Action]:
    """Check each version that is held back again, and save the decisions that have changed."""
    if state.base is None:
        return []
    gate = state.policy.spec.gate
    actions: list[Action] = []
    for version in state.held_at_gate:
        approver = (gate.approved_by or "a person") if gate and gate.approved == version.name else ""
        hold_reason = "" if approver else _hold_reason(version, state)
        if hold_reason != version.condition(SERVED).message:
            caveat = gate_caveat(version, gate, state.bases, state.evaluation_results)
            decided = version.with_gate_decision(hold_reason, now=now, approver=approver, caveat=caveat)
            actions.append(SaveStatus(decided, is_silent=bool(hold_reason)))
    return actions


def _held_if_needed(version: ModelVersion, state: PolicyState, now: datetime) -> ModelVersion:
    reason = _hold_reason(version, state)
    return version.with_gate_decision(reason, now=now) if reason else version


def _hold_reason(version: ModelVersion, state: PolicyState) -> str:
    """Return why clients do not get a version without an approval, or "" if they do."""
    gate = state.policy.spec.gate
    served = state.served
    finished = state.finished_model
    if finished and not version.status.is_last:
        return "it is not the last model of its update"
    if gate and (reason := approval_reason(version) or state.gate_failure(version)):
        return reason
    if served and (awaited := state.hold.awaited(version) - state.hold.awaited(served)):
        return f"since the restore, the withdrawals of {', '.join(sorted(awaited))} have not arrived"
    return (
        unfinished_move_reason(version, finished, state.members)
        or missing_thresholds_reason(version, finished, state.versions_with_thresholds)
        or ("it waits for the end of its update" if finished and version.status.is_interim else "")
    )


# --- Retiring ---------------------------------------------------------------------------------------------------


def _retire_left_behind(state: PolicyState, now: datetime) -> list[Action]:
    """Once clients have moved to the policy's base model, retire the others' versions, so that none falls back."""
    served = state.served
    if served is None or state.base is None or served.spec.base_model_ref != state.base.digest:
        return []
    former = (version for version in state.ready if version.spec.base_model_ref != state.base.digest)
    return [supersede(version, f"clients have moved on to {served.name}", now) for version in former]


def _enforce_history_limit(state: PolicyState, now: datetime) -> list[Action]:
    """Retire the oldest Ready versions beyond `historyLimit`, except those that are still in use.

    These are the served version, the one that follows its pin, those that the policy names, those that hospitals
    evaluate or retrain from, and the last from before a hospital joined, to which clients return if it withdraws.
    """
    excess = [version for version in state.merges if version.status.phase is Phase.READY]
    del excess[-state.policy.spec.history_limit :]
    newest = newest_ready(state.ready)
    if not (excess and newest):
        return []
    fallback = newest_passed(version for version in state.ready if set(version.hospitals) < set(newest.hospitals))
    in_use = (state.served, state.newest_passed, fallback, *versions_to_evaluate(state.ready))
    kept = {state.policy.approved_version, state.policy.spec.pinned_version}
    kept |= {version.name for version in in_use if version}
    if state.update:
        kept |= {state.update.version, state.update.pending_version}
    return [supersede(version, "older than historyLimit", now) for version in excess if version.name not in kept]
