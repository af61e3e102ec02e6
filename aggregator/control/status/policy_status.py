"""Computes the status of policies: machine-readable conditions and human-readable messages.

Functions named `with_...` return a changed copy of a policy, and save nothing.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from enum import Enum
from types import MappingProxyType
from typing import NamedTuple

from aggregator.control.planning.debounce import merge_due_at
from aggregator.control.planning.final_head import missing_statistics_reason
from aggregator.control.planning.input_status import QUARANTINE_REMEDY
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.update_steps import current_step
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.status.result_notices import describe_results
from aggregator.control.status.update_progress import update_status
from aggregator.control.status.update_status import (
    MAX_NAMES_IN_MESSAGE,
    describe_declined_evaluations,
    describe_trainings,
    describe_update,
)
from aggregator.resources.common import ConditionChanges, ConditionStatus, not_ready_conditions, ready_conditions
from aggregator.resources.policy import NO_PURPOSE_MESSAGE, MergePolicy
from aggregator.resources.version import (
    APPROVED,
    RETRY_REASONS,
    SERVED,
    ModelVersion,
    Phase,
    Score,
    newest_ready,
    newest_served,
)
from aggregator.store.deny_list import unknown_names
from aggregator.store.files import ambiguous_base_error, find_bases, object_name
from aggregator.store.restore_hold import describe_hold
from datavector.errors import StoreMissing
from datavector.evaluation.classification import format_with_margin
from datavector.utils.console import format_count, format_list

# Condition types of a policy.
GUARDED = "Guarded"  # the deny list, of clients that may not connect, is valid
COHORT_CONDITION = "Company"  # cohorts protect every hospital's vector
DESCRIBED = "Described"  # the policy states the model's intended use
CONSENT_CONFIRMED = "ConsentConfirmed"  # no withdrawal of consent can have been lost in a restore from a backup

# Reasons of a policy's ModelAvailable and ConsentConfirmed conditions.
NO_READY_VERSION = "NoReadyVersion"
AT_GATE = "AtGate"  # a version is Ready, but held back: see `release_gate`
HOSPITALS_NOT_HEARD = "HospitalsNotHeard"  # the withdrawals of some have not arrived since the restore

# Reasons of the cohort condition of a policy that enforces cohorts.
COHORTS_INTACT = "Kept"
HOSPITAL_REVEALED = "GivenAway"
HOSPITAL_ESTIMABLE = "Estimable"
COHORT_ENFORCED_REASONS = (COHORTS_INTACT, HOSPITAL_REVEALED, HOSPITAL_ESTIMABLE)

STORE_FULL_MESSAGE = "the store is full, without room for another vector and its merge: enlarge its volume"
# Hospitals can read `status.waitingFor`, so this message must not say who is denied.
INVALID_DENY_LIST_MESSAGE = f"the deny list must be fixed: see the condition {GUARDED}"


class WaitCause(Enum):
    """Why a policy has no newer version. Each value is (severity, headline) for the status page."""

    ERROR = "bad", "an error stops it"
    INVALID_DENY_LIST = "bad", "the aggregator's deny list must be fixed"
    STORE_FULL = "bad", "the aggregator's disk is full"
    NO_BASE = "bad", "the store lacks its base model"
    FAILED = "bad", "building the next one has failed"
    JOB_TROUBLE = "warn", "the next one could not be built yet"
    RESTORED = "warn", "the store was restored, and waits for hospitals"
    SUSPENDED = "warn", "the policy is suspended"
    AT_GATE = "warn", "the next one is held back"
    QUARANTINED = "warn", "a quarantined vector needs review"
    FEW_HOSPITALS = "warn", "the aggregator waits for hospitals"
    COHORT = "warn", "it would reveal a hospital's vector"
    DECLINED = "warn", "hospitals decline to retrain"
    NEXT_UPDATE = "good", "new uploads wait for their update"
    UPDATING = "good", "an update is under way"
    DUE = "good", "the next one will be built soon"
    PENDING = "good", "the next one is being built"
    TRAINING = "good", "hospitals have yet to train"
    NOTHING_NEW = "good", "no hospital has sent anything new"


class WaitReason(NamedTuple):
    """What a policy is waiting for.

    Attributes:
        message: The text for `status.waitingFor`.
        starts_with_name: Whether that text starts with a version's name, and so must not be capitalised.
    """

    cause: WaitCause
    message: str
    starts_with_name: bool = False


def explain_wait(state: PolicyState, now: datetime) -> WaitReason:
    """Return what a policy is waiting for. A full store takes precedence, because it needs manual action."""
    reason = _explain_next_version(state, now)
    trainings = describe_trainings(state, now)
    if reason.cause is WaitCause.NOTHING_NEW and state.hospitals_awaiting_update:
        reason = reason._replace(cause=WaitCause.NEXT_UPDATE)
    elif reason.cause is WaitCause.NOTHING_NEW and trainings:
        plan = state.training_plan
        is_expected = plan.waits(now) or any(plan.trainers(row.number, now) for row in plan.rows)
        reason = reason._replace(cause=WaitCause.TRAINING if is_expected else WaitCause.DECLINED)
    missing = () if 0 in state.training_plan.waits(now) else sorted(state.training_plan.missing_members)
    missing_notice = f"missing members: {format_list(missing, MAX_NAMES_IN_MESSAGE)}" if missing and state.base else ""
    clauses = (*describe_update(state, now), *trainings, *describe_declined_evaluations(state), missing_notice)
    reason = reason._replace(message=_join(reason.message, *clauses, *describe_results(state)))
    if now < state.replay_grace_until and reason.cause in (WaitCause.DUE, WaitCause.PENDING):
        deadline = f"{state.replay_grace_until:%H:%M:%SZ}"
        grace = f"after an outage, hospitals have until {deadline} to replay withdrawals"
        reason = reason._replace(message=f"{reason.message}; {grace}")
    if state.awaited_after_restore:
        reason = WaitReason(WaitCause.RESTORED, _join(describe_hold(state.awaited_after_restore), reason.message))
    if state.is_store_full:
        return WaitReason(WaitCause.STORE_FULL, f"{STORE_FULL_MESSAGE}; {reason.message}")
    return reason


def _explain_next_version(state: PolicyState, now: datetime) -> WaitReason:
    spec = state.policy.spec
    if state.spec_error:
        return WaitReason(WaitCause.ERROR, state.spec_error)
    if spec.suspend:
        stuck = [version for version in state.pending if version.has_trouble]
        details = [f"{version.name} is Pending: {version.status.message}" for version in stuck]
        return WaitReason(WaitCause.SUSPENDED, _join("suspended: set suspend to false to resume", *details))
    if state.base is None:
        if namesakes := find_bases(state.other_bases, spec.base_model_ref):
            return WaitReason(WaitCause.NO_BASE, str(ambiguous_base_error(spec.base_model_ref, namesakes)))
        remedy = "import it: datavector base import"
        if names := sorted(object_name(base.name) for base in state.other_bases):
            remedy = f"the store has {format_list(names)}; name one of these, or {remedy}"
        else:
            remedy += ". If this store replaces a lost one, restore that instead"
        return WaitReason(WaitCause.NO_BASE, f"base model {spec.base_model_ref!r} not found; {remedy}")
    if len(state.hospitals) < spec.trigger.min_hospitals:
        return _explain_too_few_hospitals(state)
    version = state.existing_version
    if version is None or version.status.phase is Phase.SUPERSEDED:
        if (step := current_step(state, now)) and step.delays_merge:
            summary = f"{len(state.hospitals)} hospitals"
            return WaitReason(WaitCause.UPDATING, _join(summary, _cohort_notice(state), _quarantine_notice(state)))
        due_at = merge_due_at(state, now)
        when = f"at {due_at:%Y-%m-%d %H:%M:%SZ} unless another arrives" if due_at and due_at > now else "now"
        summary = f"{len(state.hospitals)} hospitals; merging {when}"
        return WaitReason(WaitCause.DUE, _join(summary, _cohort_notice(state), _quarantine_notice(state)))
    return _explain_existing_version(state, version)


def _explain_too_few_hospitals(state: PolicyState) -> WaitReason:
    """Explain a next version that would have fewer than minHospitals hospitals."""
    required = state.policy.spec.trigger.min_hospitals
    available = len({*state.hospitals, *state.hospitals_awaiting_cohort, *state.hospitals_to_retrain})
    quarantine_notice = _quarantine_notice(state)
    if available >= required:
        summary = "a model built now would reveal single hospitals' vectors"
        return WaitReason(WaitCause.COHORT, _join(summary, _cohort_notice(state), quarantine_notice))
    missing = "one" if required - available == 1 else required - available
    parts = [f"{available} of {required} hospitals; waiting for {missing} more"]
    served = newest_served(state.versions)
    if served and state.base and served.spec.base_model_ref != state.base.digest:
        moved = {vector.spec.hospital for vector in state.table.vectors}
        if unmoved := sorted(set(served.hospitals) - moved):
            parts.append(f"not moved to {state.base.name} yet: {format_list(unmoved, MAX_NAMES_IN_MESSAGE)}")
    if state.silent_hospitals:
        parts.append(f"{format_list(state.silent_hospitals)} connected, but sent nothing yet")
    if state.hospitals_to_retrain:
        parts.append(_cohort_notice(state))
    cause = WaitCause.QUARANTINED if quarantine_notice else WaitCause.FEW_HOSPITALS
    return WaitReason(cause, _join(*parts, quarantine_notice))


def _explain_existing_version(state: PolicyState, version: ModelVersion) -> WaitReason:
    """Explain the state of the version that the current uploads define: Ready, Failed or still being built."""
    phase = version.status.phase
    if phase is Phase.FAILED:
        return WaitReason(WaitCause.FAILED, f"{version.name} failed: {version.status.message}", starts_with_name=True)
    cohort_notice = _cohort_notice(state)
    quarantine_notice = _quarantine_notice(state)
    if phase is Phase.READY:
        summary = f"{version.name} is Ready{_generation_suffix(state, version)}{_gate_suffix(state, version)}"
        if state.base and not version.has_final_head:
            summary = _join(summary, missing_statistics_reason(state.base, version.disclosed_sizes.values()))
        if not version.is_served:
            cause = WaitCause.AT_GATE
        elif quarantine_notice:
            cause = WaitCause.QUARANTINED
        elif cohort_notice or state.hospitals_to_retrain:
            cause = WaitCause.COHORT
        else:
            cause = WaitCause.NOTHING_NEW
    else:
        trouble = version.status.message
        if version.condition("Ready").reason in RETRY_REASONS:
            trouble = f"the last attempt failed: {trouble}"
        summary = _join(f"{version.name} is {phase.value}", trouble)
        cause = WaitCause.JOB_TROUBLE if version.has_trouble else WaitCause.PENDING
    return WaitReason(cause, _join(summary, cohort_notice, quarantine_notice), starts_with_name=True)


def _join(*clauses: str) -> str:
    """Join the non-empty clauses of a message."""
    return "; ".join(clause for clause in clauses if clause)


def _cohort_notice(state: PolicyState) -> str:
    """Name the hospitals whose new vectors wait for a cohort; empty if there are none."""
    clauses = []
    for row in state.training_plan.rows:
        if row.waiting:
            names = format_list(sorted(row.waiting))
            missing = format_count(state.min_cohort_size - len(row.waiting) - len(row.spare), "other hospital")
            clauses.append(f"waiting for a cohort: {names}, until a new vector arrives from {missing}")
    return _join(*clauses)


def _quarantine_notice(state: PolicyState) -> str:
    """Name the quarantined vectors and say what to do; empty if there are none."""
    quarantined = VectorIndex.wrap(state.vectors).quarantined
    if not quarantined:
        return ""
    return _join(
        *(f"{vector.name} is quarantined: {vector.quarantine_reason}" for vector in quarantined), QUARANTINE_REMEDY
    )


def _gate_suffix(state: PolicyState, version: ModelVersion) -> str:
    """Say why a Ready version is held back, who approved it, or what the gate could not test; otherwise empty."""
    condition = version.condition(SERVED)
    if version.is_served:
        lead = "approved" if condition.reason == APPROVED else "but"
        return f", {lead} {condition.message}" if condition.message else ""
    served = newest_served(state.versions)
    return f", and not served: {condition.message}; clients get {served.name if served else 'none'}"


def _generation_suffix(state: PolicyState, version: ModelVersion) -> str:
    """Say how many of a version's hospitals have retrained from a merged model; empty in the first training round.

    The others are still in the model, with their vectors of earlier generations or from an outdated parent model.
    """
    if not version.spec.generation:
        return ""
    stale = (row.stale for row in state.training_plan.rows if row.number == version.spec.generation)
    retrained = version.latest_contributors.difference(*stale)
    progress = f"{len(retrained)} of {len(version.hospitals)} hospitals have retrained"
    remaining = sorted({*version.hospitals} - retrained)
    if remaining:
        progress += f" (not yet: {format_list(remaining)})"
    return f", generation {version.spec.generation}, {progress}"


def format_score(score: Score) -> str:
    """Format the balanced accuracy with its confidence interval. With one class it is labelled as plain accuracy."""
    label = " accuracy" if score.classes is not None and score.classes < 2 else ""
    return f"{format_with_margin(score.balanced_accuracy, score.balanced_margin)}{label}"


# --- Status of policies. Each function that changes a resource returns the same object if nothing changes. --------


def build_deny_list_condition(
    error: str, denied: Collection[str], unlisted: Collection[str] = (), *, hospitals: Collection[str]
) -> ConditionChanges:
    """Return a policy's condition about the deny list.

    Args:
        error: What is wrong with the list; empty if it is valid.
        denied: All denied entries.
        unlisted: The entries that were removed from the list but stay denied until they are admitted again.
        hospitals: All hospitals that have ever connected, to detect misspelt names.
    """
    if error:
        return {GUARDED: ("False", "DenyListUnclear", error)}
    limit = MAX_NAMES_IN_MESSAGE
    clauses = [f"denied: {format_list(sorted(denied), limit)}" if denied else "nobody is denied"]
    if unlisted:
        names = format_list(sorted(unlisted), limit)
        clauses.append(f"still denied, though not on the list any more: {names}; `datavector unblock` lifts it")
    unknown = unknown_names(denied, hospitals)
    if unknown:
        names = format_list(unknown, limit)
        clauses.append(f"no hospital called {names} is known: is it a read-only client, or misspelt?")
    return {GUARDED: ("True", "DenyListRead", _join(*clauses))}


def with_policy_status(
    state: PolicyState,
    now: datetime,
    deny_list: ConditionChanges = MappingProxyType({}),
) -> MergePolicy:
    """Return the policy with its current status.

    A policy is Ready while it is being reconciled, even if it is waiting for hospitals or for its base model.

    Args:
        deny_list: The condition about the deny list; empty if there is no list.
    """
    latest = newest_ready(state.versions)
    served = newest_served(state.versions)
    waiting_for = explain_wait(state, now).message
    is_withheld = served is not None and bool(state.hold.awaited(served))
    if is_withheld:
        served = None
    deny_list_condition = deny_list.get(GUARDED)
    is_deny_list_invalid = deny_list_condition is not None and deny_list_condition[0] == "False"
    if is_deny_list_invalid:
        waiting_for = f"{INVALID_DENY_LIST_MESSAGE}; {waiting_for}"

    availability: tuple[ConditionStatus, str, str]
    if served:
        availability = ("True", "VersionReady", served.name)
    elif is_withheld:
        availability = ("False", HOSPITALS_NOT_HEARD, waiting_for)
    elif state.base is None:
        availability = ("False", "BaseModelMissing", waiting_for)
    else:  # A Ready version that is not served is held at the gate.
        availability = ("False", AT_GATE if latest else NO_READY_VERSION, waiting_for)
    conditions: ConditionChanges = {
        **_policy_readiness(state),
        "ModelAvailable": availability,
        "StoreHasRoom": ("False", "DiskFull", STORE_FULL_MESSAGE) if state.is_store_full else ("True", "HasRoom", ""),
        **_cohort_condition(state),
        DESCRIBED: ("True", "PurposeStated", "")
        if state.policy.has_purpose
        else ("False", "NoPurpose", NO_PURPOSE_MESSAGE),
        GUARDED: None,
        **_consent_condition(state),
    }
    return state.policy.with_status(
        {**conditions, **deny_list},
        now,
        observed_generation=state.policy.metadata.generation,
        waiting_for=waiting_for,
        latest_version=latest.name if latest else None,
        served_version=served.name if served else None,
        update=update_status(state, now),
        alone=state.hospitals_awaiting_cohort,
        parted=state.hospitals_to_retrain,
    )


def _policy_readiness(state: PolicyState) -> ConditionChanges:
    if state.spec_error:
        return not_ready_conditions("InvalidMethod", state.spec_error, stalled=True)
    warning = f"warning: {exposure_warning(state)}" if state.method_exposure else ""
    return ready_conditions("Reconciled", warning)


def _consent_condition(state: PolicyState) -> ConditionChanges:
    """Return a policy's condition about withdrawals that a restored backup may lack."""
    if state.awaited_after_restore:
        return {CONSENT_CONFIRMED: ("False", HOSPITALS_NOT_HEARD, describe_hold(state.awaited_after_restore))}
    return {CONSENT_CONFIRMED: ("True", "Confirmed", "")}


def exposure_warning(state: PolicyState) -> str:
    """Return the warning for a policy whose merge method exposes individual vectors, whatever the cohort size."""
    return (
        f"method {state.policy.spec.method.name} does not hide single hospitals in a cohort, whatever "
        f"trigger.together is: each version {state.method_exposure}. Use it only if you trust all who get the model"
    )


def _cohort_condition(state: PolicyState) -> ConditionChanges:
    """Return a policy's condition about whether its versions reveal single hospitals' vectors."""
    if state.spec_error:
        return {COHORT_CONDITION: None}
    risk = "anyone who has several versions can compute single hospitals' vectors"
    if state.method_exposure:
        return {COHORT_CONDITION: ("False", "Method", f"with this method each version {state.method_exposure}; {risk}")}
    if state.min_cohort_size == 1:
        field = "together" if state.policy.spec.trigger.together else "minHospitals"
        return {COHORT_CONDITION: ("False", "NotAsked", f"{risk}, as trigger.{field} is 1")}
    clauses = []
    if state.revealed:
        names = format_list(state.revealed)
        clauses.append(f"anyone who has all releases so far can compute the vectors of these hospitals: {names}")
    if state.estimable:
        clauses.append(
            "averaging the releases so far approaches the vectors of these hospitals, which stayed while others were "
            f"replaced: {format_list(state.estimable, MAX_NAMES_IN_MESSAGE)} (see docs/privacy.md#differencing-attacks)"
        )
    if state.hospitals_awaiting_cohort:
        clauses.append(f"waiting for a cohort: {format_list(state.hospitals_awaiting_cohort)}")
    if state.indispensable_hospitals:
        clauses.append(
            "a withdrawal of one of these hospitals would leave no model until others have sent new vectors: "
            f"{format_list(state.indispensable_hospitals)}"
        )
    if state.revealed:
        return {COHORT_CONDITION: ("False", HOSPITAL_REVEALED, _join(*clauses))}
    if state.estimable:
        return {COHORT_CONDITION: ("False", HOSPITAL_ESTIMABLE, _join(*clauses))}
    return {COHORT_CONDITION: ("True", COHORTS_INTACT, _join(*clauses))}


def with_policy_error(policy: MergePolicy, error: Exception, now: datetime) -> MergePolicy:
    """Return the policy with a status that reports an error. It gets no Stalled condition, as it is retried."""
    return policy.with_status(
        not_ready_conditions(type(error).__name__, str(error)),
        now,
        observed_generation=policy.metadata.generation,
        waiting_for=f"stopped by an error: {error}",
    )


def with_availability(policy: MergePolicy, served: ModelVersion | None, now: datetime) -> MergePolicy:
    """Return a policy that an error has stopped with the version that clients get now, which may be another or none."""
    if served:
        conditions: ConditionChanges = {"ModelAvailable": ("True", "VersionReady", served.name)}
        return policy.with_status(conditions, now, served_version=served.name)
    error = policy.condition("Ready")
    if policy.status.served_version is None and error.reason != StoreMissing.__name__:
        return policy
    return policy.with_status({"ModelAvailable": ("False", error.reason, error.message)}, now, served_version=None)
