"""Chooses the vectors of a merge, and describes the version that it builds.

A hospital has one *slot* in each generation, which holds its newest vector:

    model[g] = model[g - 1] + merge(the slots of generation g)        model[-1] = the base model

A vector stays in its slot until its hospital replaces it, even if it was retrained from an earlier update's model. So
an absent hospital stays in the model, and a merge depends on who has contributed, not on the order of arrival.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping

from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.vector_index import by_hospital
from aggregator.resources.common import Metadata
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, VersionInput, VersionSpec
from datavector.artifacts.base_model import BaseModelFolder
from datavector.utils.fs import canonical_json


def with_new_data(state: PolicyState, version: ModelVersion | None) -> set[str]:
    """Return the hospitals whose first vector has other images than they have in `version`. A top-up has the same."""
    merged = {hospital: vector.data_sequence for hospital, vector in _merged_first_vectors(state, version).items()}
    return {name for name, vector in state.first_vectors.items() if vector.data_sequence != merged.get(name)}


def first_slots(state: PolicyState) -> Mapping[str, DataVector]:
    """Return the vectors that collecting would merge now.

    If only top-ups have arrived since the newest merge, its own vectors are used again, which needs no cohort.
    """
    newest = state.newest_merge
    if newest is None or state.base is None or with_new_data(state, newest):
        return state.first_vectors
    merged = _merged_first_vectors(state, newest)
    usable = {name: vector for name, vector in merged.items() if vector.is_usable and not state.is_listed(vector)}
    is_intact = usable.keys() == {entry.hospital for entry in newest.summed_inputs}
    is_repeatable = is_intact and not state.leads_to_erased(new_version(state.policy, state.base, usable.values()))
    return usable if is_repeatable else state.first_vectors


def retrained_slots(state: PolicyState, parent: ModelVersion) -> Mapping[str, DataVector]:
    """Return the vectors that retraining would add to `parent` now.

    Once `parent` is free of an erasure's listed uploads, nothing that depends on them may come back in.
    """
    erasures = [erasure for erasure in state.erasures if not erasure.is_in(parent)]
    unrevoked = (version for version in state.versions if version.status.phase is not Phase.REVOKED)
    starts = {version.name for version in unrevoked if not any(erasure.is_in(version) for erasure in erasures)}
    hospitals = set(parent.hospitals)
    return by_hospital(
        vector
        for vector in state.vectors.usable
        if vector.spec.generation == parent.spec.generation + 1
        and vector.spec.start in starts
        and vector.spec.hospital in hospitals
        and not state.is_listed(vector)
    )


def _merged_first_vectors(state: PolicyState, version: ModelVersion | None) -> Mapping[str, DataVector]:
    names = {entry.data_vector for entry in version.summed_inputs} if version else set()
    return by_hospital(vector for vector in state.vectors if vector.name in names and not vector.spec.start)


def new_version(
    policy: MergePolicy,
    base: BaseModelFolder,
    vectors: Collection[DataVector],
    start: ModelVersion | None = None,
    versions: Iterable[ModelVersion] = (),
) -> ModelVersion:
    """Return an unsaved version that adds `vectors` to `start`, or to the base model.

    It inherits the inputs of every model that its weights depend on, so that a withdrawal of any of them revokes it.
    Its name is a hash of the inputs, so planning a merge twice makes one version.

    Args:
        versions: Those that `vectors` were retrained from, besides `start`. Others are ignored.
    """
    starts = {vector.spec.start for vector in vectors}
    parents = [start, *(version for version in versions if version.name in starts)] if start else []
    inherited = (entry for parent in parents for entry in parent.spec.inputs)
    entries = {entry.data_vector: entry.model_copy(update={"is_inherited": True}) for entry in inherited}
    entries |= {vector.name: VersionInput.of(vector) for vector in vectors}
    inputs = sorted(entries.values(), key=lambda entry: (entry.digest, entry.data_vector))
    replaced = None
    if start:
        summed = {*(entry.data_vector for entry in start.summed_inputs), *(vector.name for vector in vectors)}
        replaced = tuple(sorted(entries.keys() - summed))
    method = policy.spec.method.resolve(base.recipe.method)
    sources = [(entry.data_vector, entry.digest, entry.sample_count, entry.is_inherited) for entry in inputs]
    start_name = start.name if start else None
    inputs_hash = hashlib.sha256(canonical_json([base.digest, method.model_dump(), start_name, sources])).hexdigest()
    spec = VersionSpec(
        policy_ref=policy.name,
        base_model_ref=base.digest,
        method=method,
        generation=start.spec.generation + 1 if start else 0,
        start=start_name,
        inputs=tuple(inputs),
        replaced=replaced,
        body=inputs_hash,
        inputs_hash=inputs_hash,
    )
    return ModelVersion(metadata=Metadata(name=f"{policy.name}-{inputs_hash[:10]}"), spec=spec)
