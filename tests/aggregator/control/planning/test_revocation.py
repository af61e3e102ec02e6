"""Withdrawal of consent: revocation, erasure, and the merge that follows."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

import pytest

from aggregator.control.planning.actions import EraseFeatureStatistics, EraseVersion, StopJob, WakeAt
from aggregator.control.planning.input_status import mark_erased, with_vector_status
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.revocation import revoke_affected
from aggregator.control.planning.versions import plan_versions
from aggregator.control.status.policy_status import explain_wait
from aggregator.resources.vector import Consent
from aggregator.resources.version import Phase
from tests.aggregator.control.states import (
    EAST,
    NORTH,
    SOUTH,
    created_vector_sets,
    erasure_actions,
    saved_phases,
    state_with_statistics,
)
from tests.aggregator.samples import BASE, at, policy, vector, version, withdraw


def after_withdrawal(state: PolicyState, hospital: str, now: datetime) -> PolicyState:
    """Return the state after the receiver has accepted a hospital's withdrawal."""
    vectors, versions = withdraw(state.vectors, state.versions, hospital, now)
    changed = {resource.name: resource for resource in (*vectors, *versions)}
    return replace(
        state,
        vectors=tuple(changed.get(data_vector.name, data_vector) for data_vector in state.vectors),
        versions=tuple(changed.get(model_version.name, model_version) for model_version in state.versions),
    )


@pytest.mark.parametrize("phase", [phase for phase in Phase if phase is not Phase.REVOKED])
def test_withdrawal_revokes_version_in_any_phase(phase):
    affected = version(policy(), NORTH, SOUTH, phase=phase)
    (revoked,) = revoke_affected({NORTH.spec.artifact.digest}, (affected,), at(1))
    assert (revoked.status.phase, revoked.status.message) == (Phase.REVOKED, "north-1 was withdrawn")


def test_remaining_vectors_are_merged_immediately_after_withdrawal():
    merge_policy = policy(quiet=600)
    ready = version(merge_policy, NORTH, SOUTH, EAST, phase=Phase.READY)
    state = after_withdrawal(PolicyState(merge_policy, BASE, (NORTH, SOUTH, EAST), (ready,)), "north", at(501))
    assert created_vector_sets(state, at(501)) == [("east-1", "south-1")]


def test_merge_after_withdrawal_skips_quiet_period_of_recent_upload():
    merge_policy = policy(quiet=600)
    ready = version(merge_policy, NORTH, SOUTH, EAST, phase=Phase.READY)
    fresh = vector("west", at=990)
    state = after_withdrawal(PolicyState(merge_policy, BASE, (NORTH, SOUTH, EAST, fresh), (ready,)), "north", at(1000))
    assert created_vector_sets(state, at(1000)) == [("east-1", "south-1", "west-1")]


def test_quiet_period_applies_again_after_withdrawal_left_too_few_hospitals():
    merge_policy = policy(min_hospitals=2, quiet=600)
    ready = version(merge_policy, NORTH, SOUTH, phase=Phase.READY)
    state = after_withdrawal(PolicyState(merge_policy, BASE, (NORTH, SOUTH), (ready,)), "north", at(1000))
    state = replace(state, vectors=(*state.vectors, vector("west", at=2000)))
    assert plan_versions(state, at(2001)) == [WakeAt(at(2600))]


def test_withdrawal_below_min_hospitals_leaves_no_ready_version():
    merge_policy = policy(min_hospitals=2)
    ready = version(merge_policy, NORTH, SOUTH, phase=Phase.READY)
    state = after_withdrawal(PolicyState(merge_policy, BASE, (NORTH, SOUTH), (ready,)), "south", at(1000))
    assert plan_versions(state, at(1000)) == []
    assert [model_version.status.phase for model_version in state.versions] == [Phase.REVOKED]
    assert explain_wait(state, at(1000)).message == "1 of 2 hospitals; waiting for one more"


def test_withdrawal_falls_back_to_unaffected_ready_version():
    merge_policy = policy()
    unaffected = version(merge_policy, NORTH, SOUTH, phase=Phase.READY, at=20)
    affected = version(merge_policy, NORTH, SOUTH, EAST, phase=Phase.READY, at=600)
    state = after_withdrawal(
        PolicyState(merge_policy, BASE, (NORTH, SOUTH, EAST), (unaffected, affected)), "east", at(1000)
    )
    assert plan_versions(state, at(1000)) == []
    assert explain_wait(state, at(1000)).message == f"{unaffected.name} is Ready"


def test_withdrawal_revives_superseded_version_of_remaining_vectors():
    merge_policy = policy()
    old = version(merge_policy, NORTH, SOUTH, phase=Phase.SUPERSEDED)
    affected = version(merge_policy, NORTH, SOUTH, EAST)
    state = after_withdrawal(PolicyState(merge_policy, BASE, (NORTH, SOUTH, EAST), (old, affected)), "east", at(1000))
    assert saved_phases(plan_versions(state, at(1000))) == {old.name: Phase.PENDING}


def test_revocation_stops_job_then_erases_version_then_blob():
    merge_policy = policy()
    old = version(merge_policy, NORTH, SOUTH)
    state = after_withdrawal(PolicyState(merge_policy, BASE, (NORTH, SOUTH), (old,)), "north", at(1000))
    name = frozenset({old.name})
    busy = replace(state, running=name)
    assert erasure_actions(busy, on_disk=name, now=at(1000)) == [StopJob(old.name)], "it may still be reading the blob"
    files, blob = erasure_actions(state, on_disk=name, now=at(1000))
    assert files == EraseVersion(old.name)
    assert (blob.vector.name, blob.vector.status.erased_at) == ("north-1", at(1000))
    assert blob.vector.spec.consent is Consent.WITHDRAWN
    assert erasure_actions(replace(state, vectors=(blob.vector, SOUTH)), now=at(1001)) == []


def test_withdrawal_triggers_merge_and_erases_statistics_of_revoked_backbone():
    state = state_with_statistics("north", "south")
    (backbone,) = state.feature_statistics
    assert erasure_actions(state, now=at(1100)) == []
    assert erasure_actions(replace(state, versions=()), now=at(1100)) == [], (
        "its version may have been deleted by mistake"
    )
    state = after_withdrawal(state, "east", at(1100))
    assert created_vector_sets(state, at(1100)) == [("north-1", "south-1")]
    assert EraseFeatureStatistics(backbone) in erasure_actions(state, now=at(1100))


def test_withdrawal_of_a_replaced_vector_renews_its_erased_condition():
    replaced = mark_erased(NORTH, at(1))
    spec = replaced.spec.model_copy(update={"consent": Consent.WITHDRAWN})
    patched = replaced.model_copy(
        update={"spec": spec, "metadata": replaced.metadata.model_copy(update={"generation": 7})}
    )
    erased = with_vector_status(patched, None, None, None, at(2)).condition("Erased")
    assert (erased.status, erased.observed_generation, erased.last_transition_time) == ("True", 7, at(1))
