"""The overview of a site for people: what `datavector status` tells, for the page of `datavector serve --web`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime

from aggregator.control.policy_state import World
from aggregator.control.status import CONSENT, GUARDED, RESTORED, Cause, explain, is_lonely, score_in_words
from aggregator.resources.common import LONG_AGO
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import SERVED, ModelVersion, Score, served_by_policy
from aggregator.store.inbox import View
from datavector.serving.status_overview import Hospital, Overview, Reason, Version, in_words
from datavector.utils.console import format_count


def summarise(view: View, worlds: Mapping[str, World], now: datetime) -> Overview:
    """The overview of a view.

    Args:
        worlds: those of its policies, as far as they can be read.
    """
    units = {name: world.base.classes.unit for name, world in worlds.items() if world.base}
    scores = {each.name: _score(each) for each in view.versions}
    return Overview(
        {policy.name: explain_age(policy, worlds.get(policy.name), now) for policy in view.policies},
        _hospitals(view.vectors, served_by_policy(view.versions), units),
        [
            Version(each.name, each.status.phase.value, in_words(_since(each)), _reached(each), each.status.message)
            for each in sorted(view.versions, key=_since, reverse=True)
        ],
        {name: (score.balanced_accuracy, score.balanced_margin) for name, score in scores.items() if score},
    )


def explain_age(policy: MergePolicy, world: World | None, now: datetime) -> Reason:
    """The reason why a policy has no newer model.

    Args:
        world: that of the policy; None if it cannot be read.
    """
    text, broken = policy.status.waiting_for, {each.type for each in policy.status.conditions if each.status == "False"}
    if world is None or "Ready" in broken:
        cause = Cause.REFUSED
    elif GUARDED in broken:
        cause = Cause.UNGUARDED
    elif policy.condition(CONSENT).reason == RESTORED:
        cause = Cause.RESTORED
    else:
        cause = explain(world, now).cause
    if world and cause is Cause.AT_GATE and world.made:
        text = _at_gate(world.made)
    elif not text.startswith(f"{policy.name}-"):  # a version's name stays as it is
        text = f"{text[:1].upper()}{text[1:]}"
    kind, why = cause.value
    newer = "No newer model yet" if policy.status.served_version else "No model yet"
    return Reason(kind, f"{newer}: {why}", f"{text}.")


def _at_gate(version: ModelVersion) -> str:
    """The reason why a version is not served."""
    return f"{version.name} is finished, but nobody gets it yet: {version.condition(SERVED).message}"


def _hospitals(
    vectors: Iterable[DataVector], served: Mapping[str, ModelVersion], units: Mapping[str, str]
) -> list[Hospital]:
    """The hospitals that have sent anything, by name.

    Args:
        units: by policy the word for what has a label.
    """
    sent = defaultdict[str, list[DataVector]](list)
    for vector in vectors:
        sent[vector.spec.hospital].append(vector)
    taught = defaultdict[str, list[str]](list)
    for policy, version in served.items():
        for name in version.hospitals:
            taught[name].append(f"{policy}: {_part(version, name, units.get(policy, 'image'))}")
        for name in sorted({guest.hospital for guest in version.spec.guests}):
            taught[name].append(f"{policy}: sums as a guest")
    return [
        Hospital(name, "; ".join(taught[name]), "; ".join(_notes(sent[name], served.values())))
        for name in sorted({*sent, *taught})
    ]


def _part(version: ModelVersion, hospital: str, unit: str) -> str:
    """What a version has of a hospital, such as "100 images, 2 trainings"."""
    own = [entry for entry in version.spec.inputs if entry.hospital == hospital]
    newest = max(own, key=lambda entry: entry.generation)
    return f"{format_count(newest.sample_count, unit)}, {format_count(len(own), 'training')}"


def _notes(vectors: Sequence[DataVector], served: Collection[ModelVersion]) -> Iterator[str]:
    """What else there is to say of a hospital's vectors; nothing of a guest, who has none."""
    if not vectors:
        return
    newest = max(vectors, key=lambda vector: vector.arrived_at)
    if withdrawn := [vector for vector in vectors if not vector.granted]:
        yield f"{format_count(len(withdrawn), 'training')} withdrawn"
    if newest.granted and newest.quarantine:
        yield f"its newest training, {newest.name}, waits for a person: {newest.quarantine}"
    elif newest.granted and not any(newest.name in version.vectors for version in served):
        why = ", as it waits for company" if is_lonely(newest) else ""
        yield f"its newest training, {newest.name}, is in no model that is served{why}"


def _since(version: ModelVersion) -> datetime:
    return version.status.ready_at or version.metadata.creation_timestamp or LONG_AGO


def _score(version: ModelVersion) -> Score | None:
    """On all hospitals' patients, or else on the site's; None if nobody has tried the version."""
    evaluation = version.status.evaluation
    return (evaluation.all or evaluation.site) if evaluation else None


def _reached(version: ModelVersion) -> str:
    """The balanced accuracy of a version, and where; empty if nobody has tried it."""
    evaluation, score = version.status.evaluation, _score(version)
    if not evaluation or not score:
        return ""
    where = format_count(len(evaluation.hospitals), "hospital") if evaluation.all else "the site alone"
    return f"{score_in_words(score)} at {where}"
