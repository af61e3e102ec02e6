"""Builds the aggregator's status overview, which the web page of `datavector serve --web` shows."""

from collections.abc import Collection, Iterator, Mapping
from datetime import datetime

from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.status.metrics import troubles
from aggregator.control.status.policy_status import GUARDED, MAX_NAMES_IN_MESSAGE, format_score
from aggregator.control.status.sentence import WORK
from aggregator.resources.common import UNIX_EPOCH
from aggregator.resources.policy import MergePolicy
from aggregator.resources.update import Outcome
from aggregator.resources.vector import DataVector
from aggregator.resources.version import PINNED, ModelVersion, Phase, newest_served, served_by_policy
from aggregator.store.files import find_bases
from aggregator.store.inbox import View
from datavector.artifacts.base_model import BaseModelFolder
from datavector.status.overview import Hospital, Overview, Progress, Reason, Version, format_time
from datavector.utils.console import format_count, format_list


def build_overview(view: View, bases: Mapping[str, BaseModelFolder]) -> Overview:
    """Summarise a view's resources. `bases` are the store's base models, by digest."""
    evaluations = {version.name: version.status.evaluation for version in view.versions if version.status.evaluation}
    # Without two classes there is no balanced accuracy to plot.
    scores = {
        name: result.all for name, result in evaluations.items() if result.all and result.all.classes not in (0, 1)
    }
    served = served_by_policy(view.versions)
    contributions = {policy: _contributions(version, bases) for policy, version in served.items()}
    hospitals = {vector.spec.hospital for vector in view.vectors}.union(*contributions.values())
    return Overview(
        {policy.name: _summary(policy, view) for policy in view.policies},
        [
            Hospital(
                name,
                "; ".join(f"{policy}: {texts[name]}" for policy, texts in contributions.items() if name in texts),
                "; ".join(_notes([vector for vector in view.vectors if vector.spec.hospital == name], served.values())),
            )
            for name in sorted(hospitals)
        ],
        [_version_row(version) for version in sorted(view.versions, key=_version_time, reverse=True)],
        figures={name: (score.balanced_accuracy, score.balanced_margin) for name, score in scores.items()},
        test_sets={
            name: {hospital: score.images for hospital, score in evaluations[name].hospitals.items()} for name in scores
        },
        descriptions={version.name: _describe_version(version) for version in view.versions},
        generations={version.name: version.spec.generation for version in view.versions},
        progress={policy.name: _progress(policy, view, bases) for policy in view.policies},
    )


def _summary(policy: MergePolicy, view: View) -> Reason:
    """Return the box with a policy's status sentence."""
    status, update = policy.status, policy.status.update
    versions = [version for version in view.versions if version.spec.policy_ref == policy.name]
    served = newest_served(versions)
    revoked = [version for version in versions if version.status.phase is Phase.REVOKED and version.status.ready_at]
    text = f"{status.waiting_for}."
    if revoked and not served:
        last = max(revoked, key=_version_time)
        text = f"{last.name} was revoked: {last.status.message}. Its copies must no longer be used. {text}"
        return Reason("bad", "No model is served", text)
    if served is None:
        title = "No model yet"
    elif served.status.is_interim:
        title = "Interim model: its update is still running"
    else:
        title = "An update is under way" if update and update.is_running else "Finished model"
    if troubles(policy) or (update and update.outcome is Outcome.FAILED):
        return Reason("bad", title, text)
    is_stuck = update and (update.missing_vectors or update.outcome is Outcome.HELD_BACK)
    is_finished = served and not served.status.is_interim
    return Reason("good" if is_finished and not (is_stuck or policy.spec.suspend) else "warn", title, text)


def _progress(policy: MergePolicy, view: View, bases: Mapping[str, BaseModelFolder]) -> Progress:
    """Say who has contributed to a policy's model on its base model, and why the others have not."""
    digests = {base.digest for base in find_bases(bases.values(), policy.spec.base_model_ref)}
    vectors = VectorIndex(vector for vector in view.vectors if vector.spec.base_model_ref in digests)
    versions = [version for version in view.versions if version.spec.policy_ref == policy.name]
    served = newest_served(versions)
    members = policy.spec.expected_members or ()
    missing = dict.fromkeys(members, "")
    former_digests = {version.spec.base_model_ref for version in versions} - digests
    former = [vector for vector in view.vectors if vector.spec.base_model_ref in former_digests]
    taking_part = {vector.spec.hospital for vector in former if vector.has_consent}
    departed = {vector.spec.hospital for vector in former} - taking_part
    missing |= {name: "withdrawn" for name in departed if name in members or not members}
    contributions = {vector.spec.hospital: "not in a served model yet" for vector in vectors.eligible}
    if served and served.spec.base_model_ref in digests:
        contributions |= _contributions(served, bases)
    elif served:
        stayers = (name for name in served.hospitals if name in members or not members)
        missing |= dict.fromkeys(stayers, "not moved to the new base model yet")
    for vector in sorted(vectors, key=lambda vector: vector.arrived_at):  # the newest gives the reason
        unusable = "vector quarantined" if vector.quarantine_reason else "no usable vector"
        missing[vector.spec.hospital] = unusable if vector.has_consent else "withdrawn"
    return Progress(
        dict(sorted(contributions.items())),
        _open_tasks(policy) | {name: reason for name, reason in missing.items() if name not in contributions},
        lists_members=bool(members),
        next_steps=[
            f"{text[0].upper()}{text[1:]}." for text in _details(policy) if text not in ("", policy.status.waiting_for)
        ],
    )


def _open_tasks(policy: MergePolicy) -> dict[str, str]:
    """Say what the update awaits of each hospital."""
    update, request = policy.status.update, policy.status.training
    tasks: dict[str, str] = {}
    if request:
        share = f"{request.top_ups} of these " if request.top_ups < len(request.candidates) else ""
        tasks |= dict.fromkeys(request.candidates, f"{share}must train again")
    if update and update.is_running:
        tasks |= dict.fromkeys(update.awaited_hospitals or (), f"not {WORK[update.step]} yet in this update")
    return tasks


def _details(policy: MergePolicy) -> Iterator[str]:
    """Yield what the status sentence has no room for. The page must not show who is on the deny list."""
    if update := policy.status.update:
        yield update.message
        if update.awaited_hospitals:
            yield f"waiting for {format_list(update.awaited_hospitals, MAX_NAMES_IN_MESSAGE)}"
    for condition in policy.status.conditions:
        is_problem = condition.status == "False" and condition.type not in (GUARDED, "ModelAvailable")
        if is_problem or condition.type == PINNED:
            yield condition.message


def _contributions(version: ModelVersion, bases: Mapping[str, BaseModelFolder]) -> dict[str, str]:
    """Describe what each hospital has contributed to a version, such as "100 images"."""
    base = bases.get(version.spec.base_model_ref)
    unit = base.classes.unit if base else "image"
    evaluators = version.status.evaluation.hospitals if version.status.evaluation else {}
    trainers = {name: format_count(entry.sample_count, unit) for name, entry in version.current_inputs.items()}
    return dict.fromkeys(evaluators, "evaluation only") | trainers


def _notes(vectors: Collection[DataVector], served: Collection[ModelVersion]) -> Iterator[str]:
    """Yield remarks about one hospital's withdrawn or unused vectors."""
    if withdrawn := [vector for vector in vectors if not vector.has_consent]:
        yield f"{format_count(len(withdrawn), 'vector')} withdrawn"
    newest = max(vectors, key=lambda vector: vector.arrived_at, default=None)
    if newest and newest.has_consent and not any(newest.name in version.vector_names for version in served):
        state = f"quarantined: {newest.quarantine_reason}" if newest.quarantine_reason else "in no model that is served"
        yield f"its newest vector, {newest.name}, is {state}"


def _describe_version(version: ModelVersion) -> str:
    text = f"generation {version.spec.generation}, {format_count(len(version.hospitals), 'hospital')}"
    return f"{text}, interim" if version.status.is_interim else text


def _version_row(version: ModelVersion) -> Version:
    status = version.status
    is_revoked = status.phase is Phase.REVOKED
    since = version.condition("Revoked").last_transition_time if is_revoked else _version_time(version)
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
