"""Computes the status of policies: the sentence in `waitingFor`, and the fields and conditions with its details.

Functions named `with_...` return a changed copy of a policy, or the same object if nothing changes, and save nothing.
"""

from collections.abc import Collection, Iterator
from datetime import datetime
from types import MappingProxyType

from aggregator.control.planning.erasures import awaited_followers
from aggregator.control.planning.input_status import QUARANTINE_REMEDY
from aggregator.control.planning.pins import successor_of_pin, why_not_pinnable
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.steps import keeping_images, top_up_hospitals
from aggregator.control.planning.update_start import next_update
from aggregator.control.status.sentence import describe_progress, describe_restore, fit
from aggregator.resources.common import ConditionChanges, ConditionStatus, not_ready_conditions, ready_conditions
from aggregator.resources.policy import NO_PURPOSE_MESSAGE, MergePolicy
from aggregator.resources.version import (
    PINNED,
    RESULTS_WITHDRAWN,
    ModelVersion,
    Score,
    newest_ready,
    versions_to_evaluate,
)
from aggregator.store.deny_list import unknown_names
from aggregator.store.files import ambiguous_base_error, find_bases, object_name
from aggregator.store.restore_hold import describe_hold
from datavector.errors import StoreMissing
from datavector.evaluation.classification import format_with_margin
from datavector.evaluation.contradictions import describe_contradiction, describe_left_out
from datavector.utils.console import format_list

# Condition types of a policy. `PolicyStatus.conditions` says what they mean.
GUARDED = "Guarded"
COHORT_CONDITION = "Company"
DESCRIBED = "Described"
CONSENT_CONFIRMED = "ConsentConfirmed"
BASE_MODEL_CURRENT = "BaseModelCurrent"
UPLOADS_USED = "UploadsUsed"
AGENTS_WORKING = "AgentsWorking"
ERASURES_DONE = "ErasuresDone"
# These do not keep a policy from building and serving models.
INFORMATIONAL_CONDITIONS = (COHORT_CONDITION, DESCRIBED, UPLOADS_USED, AGENTS_WORKING, ERASURES_DONE)

# Reasons of these conditions.
NO_READY_VERSION = "NoReadyVersion"
AT_GATE = "AtGate"
HOSPITALS_NOT_HEARD = "HospitalsNotHeard"
COHORTS_INTACT = "Kept"

MAX_NAMES_IN_MESSAGE = 20
STORE_FULL_MESSAGE = "the store is full, without room for another vector and its merge: enlarge its volume"
RETIRED_MESSAGE = (
    "the base model is retired: make its successor with `datavector base upgrade`, and name that in the policy"
)
# Hospitals can read `status.waitingFor`, so this message must not say who is denied.
INVALID_DENY_LIST_MESSAGE = f"the deny list must be fixed: see the condition {GUARDED}"

Change = tuple[ConditionStatus, str, str]


def with_policy_status(
    state: PolicyState, now: datetime, deny_list: ConditionChanges = MappingProxyType({})
) -> MergePolicy:
    """Return the policy with its current status. It is Ready while it is being reconciled, even if it waits.

    Args:
        deny_list: The condition about the deny list; empty if there is no list.
    """
    latest = newest_ready(state.versions)
    is_withheld = state.served is not None and bool(state.hold.awaited(state.served))
    served = None if is_withheld else state.served
    restore_message = describe_hold(state.awaited_after_restore) if state.awaited_after_restore else ""
    retired_message = RETIRED_MESSAGE if state.base and state.base.is_retired else ""
    full_message = STORE_FULL_MESSAGE if state.is_store_full else ""
    guarded = deny_list.get(GUARDED)
    obstacles = (
        INVALID_DENY_LIST_MESSAGE if guarded and guarded[0] == "False" else "",
        full_message,
        state.spec_error,
        "" if state.base else _missing_base_message(state),
        describe_restore(state.awaited_after_restore),
        retired_message,
    )
    sentence = fit(next(filter(None, obstacles), "") or describe_progress(state, now))

    availability: Change
    if served:
        availability = ("True", "VersionReady", served.name)
    elif is_withheld:
        availability = ("False", HOSPITALS_NOT_HEARD, restore_message)
    elif state.base is None:
        availability = ("False", "BaseModelMissing", _missing_base_message(state))
    else:
        availability = ("False", AT_GATE if latest else NO_READY_VERSION, sentence)
    quarantines = _join(*_describe_quarantines(state))
    left_out = _join(quarantines, *_describe_left_out_results(state))
    conditions: ConditionChanges = {
        **_policy_readiness(state),
        "ModelAvailable": availability,
        "StoreHasRoom": _unless(full_message, "DiskFull", "HasRoom"),
        COHORT_CONDITION: _cohort_condition(state),
        DESCRIBED: _unless("" if state.policy.has_purpose else NO_PURPOSE_MESSAGE, "NoPurpose", "PurposeStated"),
        CONSENT_CONFIRMED: _unless(restore_message, HOSPITALS_NOT_HEARD, "Confirmed"),
        BASE_MODEL_CURRENT: _unless(retired_message, "Retired", "Current"),
        UPLOADS_USED: _unless(left_out, "Quarantined" if quarantines else "ResultsLeftOut", "AllUsed"),
        AGENTS_WORKING: _unless(_describe_failures(state), "AgentsFailing", "NoFailure"),
        ERASURES_DONE: _unless(_join(*_describe_erasures(state, now)), "ErasureOpen", "NoneOpen"),
        GUARDED: guarded,
        PINNED: _pin_condition(state),
    }
    due = next_update(state, now)
    return state.policy.with_status(
        conditions,
        now,
        observed_generation=state.policy.metadata.generation,
        waiting_for=sentence,
        latest_version=latest.name if latest else None,
        served_version=served.name if served else None,
        next_update=due,
        erasure_deadline=state.erasure_deadline(state.served),
        keeping_images=tuple(sorted(keeping_images(state, is_interval_running=due.not_before is not None))),
        cohort_size=state.cohort_size,
        top_up_hospitals=tuple(sorted(top_up_hospitals(state))),
    )


def _unless(problem: str, false_reason: str, true_reason: str) -> Change:
    """Return a condition that holds unless there is a `problem`, which becomes its message."""
    return ("False", false_reason, problem) if problem else ("True", true_reason, "")


def _join(*clauses: str) -> str:
    return "; ".join(clause for clause in clauses if clause)


def _missing_base_message(state: PolicyState) -> str:
    reference = state.policy.spec.base_model_ref
    if namesakes := find_bases(state.other_bases, reference):
        return str(ambiguous_base_error(reference, namesakes))
    remedy = "import it: datavector base import"
    if names := sorted(object_name(base.name) for base in state.other_bases):
        remedy = f"the store has {format_list(names)}; name one of these, or {remedy}"
    else:
        remedy += ". If this store replaces a lost one, restore that instead"
    return f"base model {reference!r} not found; {remedy}"


def _describe_quarantines(state: PolicyState) -> list[str]:
    clauses = [f"{vector.name} is quarantined: {vector.quarantine_reason}" for vector in state.vectors.quarantined]
    return [*clauses, QUARANTINE_REMEDY] if clauses else []


def _describe_left_out_results(state: PolicyState) -> Iterator[str]:
    for version in versions_to_evaluate(state.ready):
        base = state.bases.get(version.spec.base_model_ref)
        if base is None:
            continue
        contradictions = state.contradictions.get(version.name, {})
        for hospital, classes in contradictions.items():
            reason = describe_contradiction(classes, base.classes.output_names)
            left_out = describe_left_out(classes, base.classes.output_names, is_multilabel=base.classes.is_multilabel)
            yield f"the results of {hospital} on {version.name} {left_out}, as {reason} there"
        has_lost_results = contradictions or version.condition(RESULTS_WITHDRAWN).reason
        if version is state.served and has_lost_results and version.name not in state.versions_with_thresholds:
            yield f"{version.name} has no thresholds, as too few results remain"


def _describe_failures(state: PolicyState) -> str:
    failing = [f"{name} ({cause})" for name in sorted(state.members) if (cause := state.agent(name).failure)]
    return f"trying again after a failure: {format_list(failing, MAX_NAMES_IN_MESSAGE)}" if failing else ""


def _describe_erasures(state: PolicyState, now: datetime) -> Iterator[str]:
    for erasure in state.erasures:
        if state.served and erasure.is_in(state.served):
            unpinning = f"the pin of {state.served.name} to end, and " if state.served.pin_source else ""
            wait = f"{unpinning}a model without its old uploads to be served"
        elif followers := awaited_followers(erasure, state, now).hospitals:
            wait = f"{format_list(sorted(followers), MAX_NAMES_IN_MESSAGE)} to move on to the new model"
        else:
            continue
        yield f"an erasure of {erasure.hospital} waits for {wait}, until {erasure.deadline:%Y-%m-%d %H:%M}Z"


def _pin_condition(state: PolicyState) -> Change | None:
    """Say whether a pin holds, and which version clients get when it ends. None if there is no pin."""
    marked = next((version.name for version in state.versions if version.pin_source), None)
    name = state.policy.spec.pinned_version or marked
    if name is None:
        return None
    if reason := why_not_pinnable(state.by_name.get(name)):
        served = state.served.name if state.served else "no model"
        return "False", "PinIgnored", f"the pin is ignored, as {name} {reason}; clients get {served}"
    successor = successor_of_pin(state)
    if deadline := state.erasure_deadline(state.served):
        then = successor.name if successor else "no model, unless a new one is ready by then"
        ending = f"until an erasure revokes it at {deadline:%Y-%m-%d %H:%M}Z; clients then get {then}"
        return "True", "UntilErasure", f"{name} is pinned {ending}"
    is_behind = successor and successor.name != name
    ending = (
        f"without the pin, clients get {successor.name}" if successor and is_behind else "no newer model has passed"
    )
    return "True", "Pinned", f"{name} is pinned; {ending}"


def format_score(score: Score) -> str:
    """Format the balanced accuracy with its confidence interval. With one class it is labelled as plain accuracy."""
    label = " accuracy" if score.classes is not None and score.classes < 2 else ""
    return f"{format_with_margin(score.balanced_accuracy, score.balanced_margin)}{label}"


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


def _policy_readiness(state: PolicyState) -> ConditionChanges:
    if state.spec_error:
        return not_ready_conditions("InvalidMethod", state.spec_error, stalled=True)
    warning = f"warning: {exposure_warning(state)}" if state.method_exposure else ""
    return ready_conditions("Reconciled", warning)


def exposure_warning(state: PolicyState) -> str:
    """Return the warning for a policy whose merge method exposes individual vectors, whatever the cohort size."""
    return (
        f"method {state.policy.spec.method.name} does not hide single hospitals in a cohort, whatever "
        f"trigger.together is: each version {state.method_exposure}. Use it only if you trust all who get the model"
    )


def _cohort_condition(state: PolicyState) -> Change | None:
    if state.spec_error:
        return None
    risk = "anyone who has several versions can compute single hospitals' vectors"
    if state.method_exposure:
        return "False", "Method", f"with this method each version {state.method_exposure}; {risk}"
    field = "together" if state.policy.spec.trigger.together else "minHospitals"
    return _unless(f"{risk}, as trigger.{field} is 1" if state.cohort_size == 1 else "", "NotAsked", COHORTS_INTACT)


def with_policy_error(policy: MergePolicy, error: Exception, now: datetime) -> MergePolicy:
    """Return the policy with a status that reports an error. It gets no Stalled condition, as it is retried."""
    return policy.with_status(
        not_ready_conditions(type(error).__name__, str(error)),
        now,
        observed_generation=policy.metadata.generation,
        waiting_for=fit(f"stopped by an error: {error}"),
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
