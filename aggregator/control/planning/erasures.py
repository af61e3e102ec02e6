"""Erasures: a hospital removes a patient from the models without interrupting service.

A withdrawal revokes every model with the withdrawn vectors, so the hospital replaces them first. It uploads a first
vector with a *mark*, a number n, which means "I will withdraw my vectors up to sequence number n". Those vectors are
*listed*. An update builds a model without them, and the agent withdraws them once they are no longer *needed*, or at
its own deadline. After a change of base model, any first vector serves as the replacement.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Set
from datetime import datetime

from aggregator.control.planning.vector_index import VectorIndex
from aggregator.resources.common import UNIX_EPOCH
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import SERVED, ModelVersion, Phase, newest_served
from aggregator.store.updates import AgentStatus


def listed_vectors(vectors: VectorIndex, marks: Mapping[str, int]) -> dict[str, set[str]]:
    """Return, by hospital, the names of the listed vectors that have a usable replacement and are not withdrawn yet."""
    last_listed = {
        vector.spec.hospital: marks[vector.name]
        for vector in vectors.oldest_first
        if vector.name in marks and vector.is_usable
    }
    listed: dict[str, set[str]] = {}
    for vector in vectors.oldest_first:
        if vector.spec.sequence <= last_listed.get(vector.spec.hospital, 0):
            listed.setdefault(vector.spec.hospital, set()).add(vector.name)
    return listed


def needed_vectors(
    hospital: str,
    policy: MergePolicy,
    versions: Collection[ModelVersion],
    agents: Mapping[str, AgentStatus],
    now: datetime,
) -> Iterator[tuple[str, str]]:
    """Yield (base model digest, vector's SHA-256) for each vector of `hospital` that is part of a model still in use.

    A model is in use if the aggregator serves it, or if some hospital may still be serving a copy of it.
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
    """Whether a version is served, or probably was. A Superseded version's status no longer says so."""
    return version.is_served or (version.status.phase is Phase.SUPERSEDED and version.status.is_last)
