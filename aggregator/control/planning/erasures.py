"""Removes a patient's data from the models without interrupting service. This is called an *erasure*.

Withdrawing a vector revokes every model that contains it. So the patient's hospital replaces its vectors first:

1. The hospital trains a new vector from the base model, without the patient.
2. It uploads that vector with a *mark*, a number n. The mark means "I will withdraw all my vectors with a sequence
   number of n or less". Those are the *old vectors*.
3. The aggregator merges the new vector (see `update_start`). It leaves out the old vectors, and every vector that was
   retrained from a model containing them (see `slot_table`).
4. The hospital's agent polls until no model in use contains the old vectors, or until its own deadline. Then it
   withdraws them.

The code calls the old vectors *listed*. The erasure is *open* until they are withdrawn.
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
    """Return the vectors that hospitals have announced they will withdraw, as {hospital: vector names}.

    To erase a patient, a hospital uploads a replacement vector with a *mark*, a number n. The mark means "I will
    withdraw all my vectors with a sequence number of n or less". Vectors that are already withdrawn are not returned.

    Args:
        marked: The vectors whose marks are read. A vector without a mark is ignored.
        vectors: The vectors from which the result is chosen.
        marks: {name of a replacement vector: its mark}.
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
    """Yield (base model digest, vector's SHA-256) for each vector of `hospital` that is part of a model still in use.

    A model is in use if the aggregator serves it, or if some hospital may still be serving a copy of it. When
    `hospital` erases a patient, it delays withdrawing these vectors, so that service is not interrupted.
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
    """Return the hospitals that may still be serving a model that contains one of the vectors in `names`.

    Withdrawing those vectors would revoke that model, so these hospitals get time to switch to a newer one. The result
    is empty once a newer model without the vectors has been served for `generations.max_wait`.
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
    """Whether a model version is served to clients now, or probably was in the past.

    A Superseded version's status no longer says whether it was served. Assume that it was if its classification head
    was fitted on hospitals' feature statistics (`has_final_head`).
    """
    return version.is_served or (version.status.phase is Phase.SUPERSEDED and version.has_final_head)
