"""Builds the aggregator's status overview, which the web page of `datavector serve --web` shows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime

from aggregator.control.planning.input_status import awaits_cohort
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.status.policy_status import (
    GUARDED,
    WaitCause,
    WaitReason,
    explain_wait,
    format_score,
)
from aggregator.control.status.update_status import describe_declined_evaluations, describe_trainings, describe_update
from aggregator.resources.common import UNIX_EPOCH
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import SERVED, ModelVersion, newest_ready, newest_served, served_by_policy
from aggregator.store.inbox import View
from datavector.status.overview import Hospital, Overview, Progress, Reason, Version, format_time
from datavector.utils.console import format_count, format_list

MAX_LISTED_HOSPITALS = 20


def build_overview(view: View, states: Mapping[str, PolicyState], now: datetime) -> Overview:
    """Summarise the resources in a view, which is a copy of all policies, vectors and versions.

    Args:
        states: The state of each policy that could be read, by policy name.
    """
    sample_units = {name: state.base.classes.unit for name, state in states.items() if state.base}
    evaluations = {version.name: version.status.evaluation for version in view.versions if version.status.evaluation}
    # Without two classes there is no balanced accuracy to plot.
    scores = {
        name: result.all for name, result in evaluations.items() if result.all and result.all.classes not in (0, 1)
    }
    consenting = {vector.spec.hospital for vector in view.vectors if vector.has_consent}
    departed = {vector.spec.hospital for vector in view.vectors} - consenting
    return Overview(
        {policy.name: explain_staleness(policy, states.get(policy.name), now) for policy in view.policies},
        _hospital_rows(view.vectors, served_by_policy(view.versions), sample_units),
        [_version_row(version) for version in sorted(view.versions, key=_version_time, reverse=True)],
        figures={name: (score.balanced_accuracy, score.balanced_margin) for name, score in scores.items()},
        test_sets={
            name: {hospital: score.images for hospital, score in evaluations[name].hospitals.items()} for name in scores
        },
        descriptions={version.name: _describe_version(version) for version in view.versions},
        generations={version.name: version.spec.generation for version in view.versions},
        progress={name: _progress(state, departed, now) for name, state in states.items()},
    )


def _progress(state: PolicyState, departed: Collection[str], now: datetime) -> Progress:
    """`departed` are the hospitals that have withdrawn their vectors of every base model."""
    contributions = _contributions(state)
    members = state.policy.spec.expected_members or ()
    missing = dict.fromkeys(members, "")
    missing |= {name: "withdrawn" for version in state.versions for name in version.hospitals if name in departed}
    served = newest_served(state.versions)
    if served and state.base and served.spec.base_model_ref != state.base.digest:
        stayers = (name for name in served.hospitals if name in members or not members)
        missing |= dict.fromkeys(stayers, f"not moved to the base model {state.base.name} yet")
    for vector in sorted(state.vectors, key=lambda vector: vector.arrived_at):  # the newest gives the reason
        missing[vector.spec.hospital] = _unusable_reason(vector)
    return Progress(
        contributions,
        {name: reason for name, reason in missing.items() if name not in contributions},
        lists_members=bool(members),
        next_steps=list(_next_steps(state, now)),
    )


def _contributions(state: PolicyState) -> dict[str, str]:
    """Describe each hospital's largest contribution. Later assignments replace earlier ones."""
    uploaders = {vector.spec.hospital for vector in state.vectors}
    versions = state.table.versions if state.base else {version.name: version for version in state.versions}
    evaluators = {name for version in versions for name in state.evaluators.get(version, ())}
    contributions = dict.fromkeys(evaluators - uploaders, "evaluation only")
    contributions |= {
        name: "guest" for version in versions.values() for name in state.guests.get(version.spec.backbone_id, ())
    }
    eligible = VectorIndex.wrap(state.vectors).eligible
    contributions |= {vector.spec.hospital: "not in a served model yet" for vector in eligible}
    if served := newest_served(versions.values()):
        unit = state.base.classes.unit if state.base else "image"
        contributions |= {guest.hospital: "guest" for guest in served.spec.guests}
        for entry in served.current_inputs.values():
            contributions[entry.hospital] = format_count(entry.sample_count, unit)
    return dict(sorted(contributions.items()))


def _unusable_reason(vector: DataVector) -> str:
    if not vector.has_consent:
        return "withdrawn"
    return "vector quarantined" if vector.quarantine_reason else "no usable vector"


def _next_steps(state: PolicyState, now: datetime) -> Iterator[str]:
    """Name the hospitals that are asked to evaluate or to retrain when they next connect."""
    newest = newest_ready(state.table.versions.values())
    if newest is None or state.base is None:
        return
    evaluators = state.evaluators.get(newest.name, frozenset())
    is_offered = newest is state.version_to_evaluate
    unevaluated = [name for name in newest.hospitals if is_offered and name not in evaluators]
    trainings = describe_trainings(state, now)
    if unevaluated:
        yield f"Yet to evaluate {newest.name}: {format_list(unevaluated, MAX_LISTED_HOSPITALS)}."
    for clause in (*describe_update(state, now), *trainings, *describe_declined_evaluations(state)):
        yield f"{clause[0].upper()}{clause[1:]}."
    if unevaluated or trainings:
        yield "Agents do so when they next connect, if their settings and data allow it."
    elif state.hospitals and state.existing_version is newest:
        yield f"All hospitals in {newest.name} have evaluated it, and no further generation is due."


def _describe_version(version: ModelVersion) -> str:
    text = f"generation {version.spec.generation}, {format_count(len(version.hospitals), 'hospital')}"
    head = version.status.head
    return f"{text}, final head ({format_count(len(head.hospitals), 'hospital')})" if head and head.hospitals else text


def explain_staleness(policy: MergePolicy, state: PolicyState | None, now: datetime) -> Reason:
    """Explain why a policy has no newer model. `state` is None if the policy's state could not be read."""
    false_conditions = {condition.type for condition in policy.status.conditions if condition.status == "False"}
    if state is None or "Ready" in false_conditions:
        reason = WaitReason(WaitCause.ERROR, policy.status.waiting_for)
    elif GUARDED in false_conditions:
        reason = WaitReason(WaitCause.INVALID_DENY_LIST, policy.status.waiting_for)
    else:
        reason = explain_wait(state, now)

    text = reason.message
    if state and reason.cause is WaitCause.AT_GATE and state.existing_version:
        version = state.existing_version
        text = f"{version.name} is built, but not served yet: {version.condition(SERVED).message}"
    elif not reason.starts_with_name:
        text = f"{text[:1].upper()}{text[1:]}"
    severity, headline = reason.cause.value
    if state and (revocation := _describe_revocation(state)):
        text = f"{revocation}{_name_actors(state, reason)} Status: {reason.message}."
        return Reason("bad", f"No model is served: {headline}", text)
    prefix = "No newer model yet" if policy.status.served_version else "No model yet"
    if state and reason.cause is WaitCause.NOTHING_NEW and _is_finished(state):
        prefix = "Final model"
    return Reason(severity, f"{prefix}: {headline}", f"{text}.")


def _describe_revocation(state: PolicyState) -> str:
    """Say which revocation has left a policy without a served version; "" if none has."""
    revoked = [version for version in state.versions if version.name in state.revoked_names and version.status.ready_at]
    if newest_served(state.versions) or not revoked:
        return ""
    last = max(revoked, key=_version_time)
    withdrawn = (vector for vector in state.vectors if vector.name in last.vector_names and not vector.has_consent)
    names = format_list(sorted({vector.spec.hospital for vector in withdrawn}), MAX_LISTED_HOSPITALS)
    cause = f"{names} withdrew from it" if names else last.status.message
    return f"{last.name} was revoked, because {cause}. Its copies must no longer be used."


def _name_actors(state: PolicyState, reason: WaitReason) -> str:
    """Say which hospitals have to act before there is another model."""
    steps = []
    if reason.cause is WaitCause.FEW_HOSPITALS:
        steps.append("a new hospital must join, or one that has withdrawn must rejoin")
    if state.hospitals_to_retrain:
        names = format_list(state.hospitals_to_retrain, MAX_LISTED_HOSPITALS)
        steps.append(f"{names} must train again, which a running agent does by itself")
    return f" For the next model, {', and '.join(steps)}." if steps else ""


def _is_finished(state: PolicyState) -> bool:
    """Whether the served model is of the last generation, lacks no member, and has been evaluated by all of them."""
    served = newest_served(state.versions)
    if served is None or state.training_plan.missing_members or served.spec.generation < state.table.last_generation:
        return False
    return served.has_final_head and state.evaluators.get(served.name, frozenset()).issuperset(served.hospitals)


def _hospital_rows(
    vectors: Iterable[DataVector], served: Mapping[str, ModelVersion], sample_units: Mapping[str, str]
) -> list[Hospital]:
    """Return one row for each hospital that has uploaded anything, sorted by name.

    Args:
        served: The served version of each policy.
        sample_units: By policy, the noun for one labelled sample: "image", or "case" for images with one label.
    """
    uploads = defaultdict[str, list[DataVector]](list)
    for vector in vectors:
        uploads[vector.spec.hospital].append(vector)
    contributions = defaultdict[str, list[str]](list)
    for policy, version in served.items():
        unit = sample_units.get(policy, "image")
        for name in version.hospitals:
            contributions[name].append(f"{policy}: {_describe_contribution(version, name, unit)}")
        for name in sorted({guest.hospital for guest in version.spec.guests}):
            contributions[name].append(f"{policy}: feature statistics as a guest")
        evaluators = version.status.evaluation.hospitals if version.status.evaluation else {}
        for name in evaluators.keys() - uploads.keys() - contributions.keys():
            contributions[name].append(f"{policy}: evaluation only")
    return [
        Hospital(name, "; ".join(contributions[name]), "; ".join(_hospital_notes(uploads[name], served.values())))
        for name in sorted({*uploads, *contributions})
    ]


def _describe_contribution(version: ModelVersion, hospital: str, unit: str) -> str:
    """Describe a hospital's contribution to a version, such as "100 images, 2 vectors"."""
    entries = [entry for entry in version.contributions if entry.hospital == hospital]
    newest = version.current_inputs[hospital]
    return f"{format_count(newest.sample_count, unit)}, {format_count(len(entries), 'vector')}"


def _hospital_notes(vectors: Sequence[DataVector], served: Collection[ModelVersion]) -> Iterator[str]:
    """Yield remarks about a hospital's withdrawn or unused vectors. A guest has no vectors, and gets no remarks."""
    if not vectors:
        return
    withdrawn = [vector for vector in vectors if not vector.has_consent]
    if withdrawn:
        yield f"{format_count(len(withdrawn), 'vector')} withdrawn"
    newest = max(vectors, key=lambda vector: vector.arrived_at)
    if newest.has_consent and newest.quarantine_reason:
        yield f"its newest vector, {newest.name}, is quarantined: {newest.quarantine_reason}"
    elif newest.has_consent and not any(newest.name in version.vector_names for version in served):
        cause = ", as it waits for a cohort" if awaits_cohort(newest) else ""
        yield f"its newest vector, {newest.name}, is in no model that is served{cause}"


def _version_row(version: ModelVersion) -> Version:
    status = version.status
    since = _version_time(version)
    time = "" if since == UNIX_EPOCH else format_time(since)
    return Version(version.name, status.phase.value, time, _describe_score(version), status.message)


def _version_time(version: ModelVersion) -> datetime:
    """Return when a version became Ready, or else when it was created."""
    return version.status.ready_at or version.metadata.creation_timestamp or UNIX_EPOCH


def _describe_score(version: ModelVersion) -> str:
    """Describe a version's balanced accuracy at hospitals; empty if none has evaluated it."""
    evaluation = version.status.evaluation
    if evaluation and evaluation.all:
        return f"{format_score(evaluation.all)} at {format_count(len(evaluation.hospitals), 'hospital')}"
    return ""
