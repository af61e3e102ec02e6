"""Erasure by replacement: a hospital withdraws its vectors only once clients have a model without them.

The hospital sends a new first vector with a *mark*, a sequence number. Its vectors up to that number are *listed*, and
the erasure is *open* until it has withdrawn them. Only its agent knows the deadline for that.

`update_start` begins an update for the marked vector, and `slot_table` leaves out what descends from the listed ones.
Each poll tells the agent which of its vectors are still needed, and it withdraws once no listed one is.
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
    """Return, by hospital, the names of the `vectors` that the `marked` ones list, and that are not withdrawn yet."""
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
    """Yield base digest and SHA-256 of a hospital's vectors that the policy's clients, or its followers, still use."""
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
    """Return the hospitals that may serve a release with one of these vectors, or a personalised model of it.

    None is awaited any more once a model without the vectors has been served for the policy's `waitSeconds`.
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
    """A superseded version no longer says so. A final one counts, or else each update would prolong the wait."""
    return version.is_served or (version.status.phase is Phase.SUPERSEDED and version.has_final_head)
