"""Guests' feature statistics refit the head together with other hospitals' statistics, never alone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aggregator.control.planning.actions import CreateVersion
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.revocation import revoke_affected
from aggregator.control.planning.versions import plan_versions
from aggregator.resources.version import ModelVersion, Phase
from tests.aggregator.control.simulation import RETRAINABLE_BASE
from tests.aggregator.control.states import finished, state_with_statistics
from tests.aggregator.samples import at, statistics_upload, vector


def state_with_guest(*hospitals: str) -> PolicyState:
    """Return the state after these hospitals, and west as a guest, uploaded feature statistics."""
    state = state_with_statistics(*hospitals)
    (first,) = state.versions
    return replace(state, guests={first.spec.backbone_id: {"west": statistics_upload("west", at=1500)}})


@pytest.mark.parametrize("hospitals", [(), ("north",)])
def test_guest_with_fewer_than_two_hospitals_triggers_no_version(hospitals):
    assert plan_versions(state_with_guest(*hospitals), at(1e6)) == []


@pytest.fixture
def state_and_version() -> tuple[PolicyState, ModelVersion]:
    state = state_with_guest("north", "south")
    (create,) = plan_versions(state, at(1560))
    assert isinstance(create, CreateVersion)
    return state, finished(create.version, at(1560))


def test_guest_statistics_enter_next_version_with_two_hospitals(state_and_version):
    state, version = state_and_version
    assert [(guest.hospital, guest.is_inherited) for guest in version.spec.guests] == [("west", False)]
    assert version.hospitals == ("east", "north", "south")
    assert plan_versions(replace(state, versions=(*state.versions, version)), at(1561)) == []


def test_guest_withdrawal_revokes_its_version_and_later_generations(state_and_version):
    state, version = state_and_version
    retrained = [vector(name, 2, at=2000, start=version) for name in ("north", "south", "east")]
    versions = (*state.versions, version)
    vectors = (*state.vectors, *retrained)
    later = replace(state, base=RETRAINABLE_BASE, versions=versions, vectors=vectors)
    generation = later.desired_version
    assert [(guest.hospital, guest.is_inherited) for guest in generation.spec.guests] == [("west", True)]
    revoked = revoke_affected({statistics_upload("west").digest}, (*versions, finished(generation, at(3000))), at(4000))
    assert [model_version.name for model_version in revoked] == [version.name, generation.name]
    assert {model_version.status.phase for model_version in revoked} == {Phase.REVOKED}
    assert revoked[0].status.message == "the contribution of guest west was withdrawn"
