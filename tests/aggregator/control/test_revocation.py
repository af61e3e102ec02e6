"""What a withdrawal does, and what comes after it."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

import pytest

from aggregator.control.actions import EraseFeatureStatistics, EraseVersion, StopJob, WakeAt
from aggregator.control.policy_planner import plan_policy
from aggregator.control.policy_state import PolicyState
from aggregator.control.revocation import revoke_affected
from aggregator.control.status import explain_wait
from aggregator.resources.vector import Consent
from aggregator.resources.version import Phase
from tests.aggregator.control.planning import (
    EAST,
    NORTH,
    SOUTH,
    created_vector_sets,
    erasure_actions,
    saved_phases,
    state_after_visits,
)
from tests.aggregator.samples import BASE, at, policy, vector, version, withdraw


def taken_back(world: PolicyState, hospital: str, now: datetime) -> PolicyState:
    """The world after the receiver took a withdrawal."""
    vectors, versions = withdraw(world.vectors, world.versions, hospital, now)
    changed = {resource.name: resource for resource in (*vectors, *versions)}
    return replace(
        world,
        vectors=tuple(changed.get(each.name, each) for each in world.vectors),
        versions=tuple(changed.get(each.name, each) for each in world.versions),
    )


@pytest.mark.parametrize("phase", [phase for phase in Phase if phase is not Phase.REVOKED])
def test_a_version_in_any_phase_is_revoked(phase):
    contains = version(policy(), NORTH, SOUTH, phase=phase)
    (revoked,) = revoke_affected({NORTH.spec.artifact.digest}, (contains,), at(1))
    assert (revoked.status.phase, revoked.status.message) == (Phase.REVOKED, "north-1 was withdrawn")


def test_after_a_withdrawal_the_rest_is_merged_at_once():
    rules = policy(quiet=600)
    ready = version(rules, NORTH, SOUTH, EAST, phase=Phase.READY)
    world = taken_back(PolicyState(rules, BASE, (NORTH, SOUTH, EAST), (ready,)), "north", at(501))
    assert created_vector_sets(world, at(501)) == [("east-1", "south-1")]


def test_after_a_withdrawal_left_no_version_the_rest_does_not_wait_for_a_fresh_arrival_to_be_quiet():
    rules = policy(quiet=600)
    ready = version(rules, NORTH, SOUTH, EAST, phase=Phase.READY)
    fresh = vector("west", at=990)
    world = taken_back(PolicyState(rules, BASE, (NORTH, SOUTH, EAST, fresh), (ready,)), "north", at(1000))
    assert created_vector_sets(world, at(1000)) == [("east-1", "south-1", "west-1")]


def test_arrivals_after_a_withdrawal_left_too_few_wait_for_quiet_again():
    rules = policy(min_hospitals=2, quiet=600)
    ready = version(rules, NORTH, SOUTH, phase=Phase.READY)
    world = taken_back(PolicyState(rules, BASE, (NORTH, SOUTH), (ready,)), "north", at(1000))
    world = replace(world, vectors=(*world.vectors, vector("west", at=2000)))
    assert plan_policy(world, at(2001)) == [WakeAt(at(2600))]


def test_below_the_minimum_nothing_is_ready():
    rules = policy(min_hospitals=2)
    ready = version(rules, NORTH, SOUTH, phase=Phase.READY)
    world = taken_back(PolicyState(rules, BASE, (NORTH, SOUTH), (ready,)), "south", at(1000))
    assert plan_policy(world, at(1000)) == []
    assert [each.status.phase for each in world.versions] == [Phase.REVOKED]
    assert explain_wait(world, at(1000)).message == "1 of 2 hospitals; waiting for one more"


def test_a_ready_version_without_the_withdrawn_vector_stays_and_is_all_that_is_needed():
    rules = policy()
    without = version(rules, NORTH, SOUTH, phase=Phase.READY, at=20)
    contains = version(rules, NORTH, SOUTH, EAST, phase=Phase.READY, at=600)
    world = taken_back(PolicyState(rules, BASE, (NORTH, SOUTH, EAST), (without, contains)), "east", at(1000))
    assert plan_policy(world, at(1000)) == []
    assert explain_wait(world, at(1000)).message == f"{without.name} is Ready"


def test_an_older_version_of_the_same_inputs_that_had_given_way_is_taken_up_again():
    rules = policy()
    old = version(rules, NORTH, SOUTH, phase=Phase.SUPERSEDED)
    contains = version(rules, NORTH, SOUTH, EAST)
    world = taken_back(PolicyState(rules, BASE, (NORTH, SOUTH, EAST), (old, contains)), "east", at(1000))
    assert saved_phases(plan_policy(world, at(1000))) == {old.name: Phase.PENDING}


def test_a_revoked_version_loses_its_job_then_its_files_then_the_blob_goes():
    rules = policy()
    old = version(rules, NORTH, SOUTH)
    world = taken_back(PolicyState(rules, BASE, (NORTH, SOUTH), (old,)), "north", at(1000))
    name = frozenset({old.name})
    busy = replace(world, running=name)
    assert erasure_actions(busy, on_disk=name, now=at(1000)) == [StopJob(old.name)], "it may still be reading the blob"
    files, blob = erasure_actions(world, on_disk=name, now=at(1000))
    assert files == EraseVersion(old.name)
    assert (blob.vector.name, blob.vector.status.erased_at) == ("north-1", at(1000))
    assert blob.vector.spec.consent is Consent.WITHDRAWN
    assert erasure_actions(replace(world, vectors=(blob.vector, SOUTH)), now=at(1001)) == []


def test_after_a_withdrawal_the_next_version_comes_at_once_and_the_sums_on_the_revoked_network_go():
    world = state_after_visits("north", "south")
    (body,) = world.visits
    assert erasure_actions(world, now=at(1100)) == []
    assert erasure_actions(replace(world, versions=()), now=at(1100)) == [], (
        "its version may have been deleted by mistake"
    )
    world = taken_back(world, "east", at(1100))
    assert created_vector_sets(world, at(1100)) == [("north-1", "south-1")]
    assert EraseFeatureStatistics(body) in erasure_actions(world, now=at(1100))
