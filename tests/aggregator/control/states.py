"""Sample policy states, and helpers that summarise the planner's actions."""

from __future__ import annotations

from datetime import datetime

from aggregator.control.planning.actions import Action, CreateVersion, SaveStatus
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.retention import plan_erasure
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.planning.versions import plan_versions
from aggregator.resources.vector import DataVector, VectorStatus
from aggregator.resources.version import ModelVersion, Phase
from datavector.release.pooled_results import evaluate_reference_set
from tests.aggregator.samples import BASE, PROVISIONAL_HEAD, at, policy, statistics_upload, vector, version

NORTH = vector("north", at=0)
SOUTH = vector("south", at=10)
EAST = vector("east", at=500)
JOB_REPORT = {
    "weights_sha256": "w",
    "head": PROVISIONAL_HEAD.model_dump(),
    "evaluation": evaluate_reference_set(None),
    "outliers": {},
}


def created_vector_sets(state: PolicyState, now: datetime) -> list[tuple[str, ...]]:
    """Return the sorted vector names of each version that the planner creates."""
    creations = [action for action in plan_versions(state, now) if isinstance(action, CreateVersion)]
    return [tuple(sorted(action.version.vector_names)) for action in creations]


def saved_phases(actions: list[Action]) -> dict[str, Phase]:
    """Return the new phase of each version that the actions save."""
    return {
        action.resource.name: action.resource.status.phase
        for action in actions
        if isinstance(action, SaveStatus) and isinstance(action.resource, ModelVersion)
    }


def finished(version: ModelVersion, now: datetime) -> ModelVersion:
    return version.with_phase(Phase.READY, now=now, ready_at=now)


def erasure_actions(*states: PolicyState, now: datetime, on_disk: frozenset[str] = frozenset()) -> list[Action]:
    """Return the actions that stop jobs and erase files, given the states of all policies."""
    vectors = {vector.name: vector for state in states for vector in state.vectors}
    actions = plan_erasure(
        [version for state in states for version in state.versions],
        [VectorIndex(vectors.values())],
        running={name for state in states for name in state.running},
        on_disk=on_disk,
        backbones_with_statistics={backbone for state in states for backbone in state.feature_statistics},
        policies=[state.policy.name for state in states],
        now=now,
    )
    return list(actions.values())


def state_with_statistics(*hospitals: str, apart: float = 100) -> PolicyState:
    """A state with a Ready version of north, south and east, which `hospitals` evaluated `apart` seconds apart."""
    merge_policy = policy(quiet=60, max_wait=250)
    vectors = (NORTH, SOUTH, EAST)
    first = version(merge_policy, *vectors, phase=Phase.READY, at=600)
    feature_statistics = {
        hospital: statistics_upload(hospital, at=1000 + apart * index) for index, hospital in enumerate(hospitals)
    }
    return PolicyState(
        merge_policy, BASE, vectors, (first,), feature_statistics={first.spec.backbone_id: feature_statistics}
    )


def without_file(vector: DataVector) -> DataVector:
    """Return a copy of the vector whose file has not been stored."""
    return vector.model_copy(update={"status": VectorStatus()})


def erased(vector: DataVector, second: float) -> DataVector:
    return vector.model_copy(update={"status": vector.status.model_copy(update={"erased_at": at(second)})})
