"""Removes a patient from the models without interrupting service. This is called an *erasure*.

The hospital first replaces its vectors, and only then withdraws them:

1. The hospital trains a new vector from the base model, without the patient.
2. It uploads that vector with a *mark*: a sequence number that means "I will withdraw all my vectors up to this one".
3. `update_start` begins an update (a training cycle) that merges the new vector.
4. `slot_table` leaves out every vector that was retrained from a model with one of the old vectors.
5. Each poll tells the hospital's agent whether its old vectors are still in use. Once none is, it withdraws them.

The code calls the old vectors *listed*. The erasure is *open* until the hospital has withdrawn them. Only the
hospital's agent knows the deadline for that withdrawal.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from datetime import datetime

from aggregator.resources.common import UNIX_EPOCH
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import SERVED, ModelVersion, Phase, newest_served
from aggregator.store.updates import AgentStatus


def listed_by(
    marked: Iterable[DataVector], vectors: Collection[DataVector], marks: Mapping[str, int]
) -> dict[str, set[str]]:
    """Return the old vectors that hospitals have announced they will withdraw, as {hospital: vector names}.

    To erase a patient, a hospital uploads a replacement vector together with such an announcement. Vectors that are
    already withdrawn are left out.

    Args:
        marked: The vectors that may be replacements. A vector without an entry in `marks` is ignored.
        vectors: The vectors among which the old ones are looked up.
        marks: {name of a replacement vector: the highest sequence number that its hospital will withdraw}.
    """
    listed: dict[str, set[str]] = {}
    for replacement in (vector for vector in marked if vector.name in marks):
        hospital = replacement.spec.hospital
        for vector in vectors:
            is_listed = vector.spec.hospital == hospital and vector.spec.sequence <= marks[replacement.name]
            if is_listed and vector.has_consent:
                listed.setdefault(hospital, set()).add(vector.name)
    return listed


def needed_vectors(
    hospital: str,
    policy: MergePolicy,
    versions: Collection[ModelVersion],
    agents: Mapping[str, AgentStatus],
    now: datetime,
) -> Iterator[tuple[str, str]]:
    """Yield (base model digest, SHA-256) for each vector of a hospital that is still in use under one policy.

    A vector is in use if the served version contains it. It is also in use if some hospital may still be serving
    another version with that vector (see `awaited_followers`). When an agent erases a patient, it uses this list to
    delay the withdrawal of its old vectors.
    """
    served = newest_served(versions)
    held_names = {name for agent in agents.values() for name in agent.releases}
    for version in (version for version in versions if version is served or version.name in held_names):
        for entry in (entry for entry in version.spec.inputs if entry.hospital == hospital):
            if version is served or awaited_followers({entry.data_vector}, policy, versions, agents, now):
                yield version.spec.base_model_ref, entry.digest.removeprefix("sha256:")


def awaited_followers(
    names: Set[str],
    policy: MergePolicy,
    versions: Collection[ModelVersion],
    agents: Mapping[str, AgentStatus],
    now: datetime,
) -> set[str]:
    """Return the hospitals that may still be serving a model that contains one of the named vectors.

    Such a hospital (a *follower*) serves a release, or a personalised model built from a release. It would lose that
    model if the vectors were withdrawn now. Followers get the policy's `waitSeconds` to switch to a newer model. So the
    result is empty once a model without the vectors has been served for that long.
    """
    unrevoked = [version for version in versions if version.status.phase is not Phase.REVOKED]
    ready_at = {version.name: version.status.ready_at for version in unrevoked if version.status.ready_at}
    containing = {version.name for version in unrevoked if names & version.vector_names} & ready_at.keys()
    first_ready_at = min((ready_at[name] for name in containing), default=now)
    replaced_at = (
        max(ready_at[version.name], version.condition(SERVED).last_transition_time)
        for version in unrevoked
        if version.name not in containing and ready_at.get(version.name, UNIX_EPOCH) > first_ready_at
        if _was_served(version)
    )
    if any(time + policy.spec.generations.max_wait <= now for time in replaced_at):
        return set()
    return {hospital for hospital, agent in agents.items() if not containing.isdisjoint(agent.releases)}


def _was_served(version: ModelVersion) -> bool:
    """Whether clients get a version now, or probably got it in the past.

    The status of a Superseded version no longer says whether it was served. Assume that it was if it has a final head
    (one fitted on hospitals' feature statistics). `awaited_followers` counts its wait from the time a version was
    served. If Superseded versions did not count, retiring that version would restart the wait.
    """
    return version.is_served or (version.status.phase is Phase.SUPERSEDED and version.has_final_head)
