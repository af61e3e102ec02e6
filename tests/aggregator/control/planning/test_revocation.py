"""Withdrawal of consent: revocation, and the removal of files."""

from dataclasses import replace
from datetime import datetime

import pytest

from aggregator.control.planning.actions import DeleteVersionFiles, StopJob
from aggregator.control.planning.input_status import mark_erased, with_vector_status
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.revocation import revoke_affected
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.resources.vector import Consent
from aggregator.resources.version import Phase
from tests.aggregator.control.states import (
    NORTH,
    SOUTH,
    Planner,
    removals,
    state_of,
)
from tests.aggregator.samples import at, policy, version, withdraw


def after_withdrawal(state: PolicyState, hospital: str, now: datetime) -> PolicyState:
    """Return the state after the receiver has accepted a hospital's withdrawal."""
    vectors, versions = withdraw(state.vectors, state.versions, hospital, now)
    changed = {resource.name: resource for resource in (*vectors, *versions)}
    return replace(
        state,
        vectors=VectorIndex(changed.get(data_vector.name, data_vector) for data_vector in state.vectors),
        versions=tuple(changed.get(model_version.name, model_version) for model_version in state.versions),
    )


@pytest.mark.parametrize("phase", [phase for phase in Phase if phase is not Phase.REVOKED])
def test_withdrawal_revokes_version_in_any_phase(phase):
    affected = version(policy(), NORTH, SOUTH, phase=phase)
    (revoked,) = revoke_affected({NORTH.spec.artifact.digest}, (affected,), at(1))
    assert (revoked.status.phase, revoked.status.message) == (Phase.REVOKED, "north-1 was withdrawn")


def test_withdrawal_falls_back_to_unaffected_ready_version():
    planner = Planner.with_model("ab")
    unaffected = planner.newest.name
    planner.upload("abc")
    planner.finish("abc")
    planner.withdraw("c")
    assert planner.status.served_version == unaffected


def test_revocation_stops_job_then_erases_version_then_blob():
    merge_policy = policy()
    old = version(merge_policy, NORTH, SOUTH)
    state = after_withdrawal(state_of(merge_policy, (NORTH, SOUTH), (old,)), "north", at(1000))
    name = frozenset({old.name})
    busy = replace(state, running=name)
    assert removals(busy, on_disk=name, now=at(1000)) == [StopJob(old.name)], "it may still be reading the blob"
    files, blob = removals(state, on_disk=name, now=at(1000))
    assert files == DeleteVersionFiles(old.name)
    assert (blob.vector.name, blob.vector.status.erased_at) == ("north-1", at(1000))
    assert blob.vector.spec.consent is Consent.WITHDRAWN
    assert removals(replace(state, vectors=(blob.vector, SOUTH)), now=at(1001)) == []


def test_withdrawal_of_a_replaced_vector_renews_its_erased_condition():
    replaced = mark_erased(NORTH, at(1))
    spec = replaced.spec.model_copy(update={"consent": Consent.WITHDRAWN})
    patched = replaced.model_copy(
        update={"spec": spec, "metadata": replaced.metadata.model_copy(update={"generation": 7})}
    )
    erased = with_vector_status(patched, None, None, None, at(2)).condition("Erased")
    assert (erased.status, erased.observed_generation, erased.last_transition_time) == ("True", 7, at(1))
