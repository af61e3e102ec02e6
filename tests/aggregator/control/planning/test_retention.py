"""Data retention: which jobs are stopped, which files are erased, and which resources expire."""

from __future__ import annotations

from dataclasses import replace

from aggregator.control.planning.actions import EraseBlob, EraseVersion, StopJob
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.retention import expired_resources, plan_erasure
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.planning.versions import plan_versions
from aggregator.resources.version import Phase
from tests.aggregator.control.states import EAST, NORTH, SOUTH, erased, erasure_actions
from tests.aggregator.samples import BASE, at, policy, vector, version


def test_superseded_version_has_job_stopped_before_files_are_erased():
    old = version(policy(), NORTH, SOUTH, phase=Phase.SUPERSEDED)
    new = version(policy(), NORTH, SOUTH, EAST, phase=Phase.READY)
    name = frozenset({old.name})
    state = PolicyState(policy(), BASE, (NORTH, SOUTH, EAST), (old, new), running=name)
    assert plan_versions(state, at(560)) == []
    assert erasure_actions(state, on_disk=name, now=at(560)) == [StopJob(old.name)]
    ended = replace(state, running=frozenset())
    assert erasure_actions(ended, on_disk=name, now=at(560)) == [EraseVersion(old.name)]
    assert erasure_actions(ended, now=at(560)) == []


def test_revoked_version_is_erased_even_if_policy_is_deleted():
    revoked = version(policy("gone"), NORTH, SOUTH, phase=Phase.REVOKED)
    ready = version(policy("gone"), EAST, SOUTH, phase=Phase.READY)
    names = {revoked.name, ready.name}
    actions = plan_erasure(
        (revoked, ready), (), running=(), on_disk=names, backbones_with_statistics=(), policies=(), now=at(1)
    )
    assert list(actions.values()) == [EraseVersion(revoked.name)]


def test_replaced_blob_is_erased_once_no_version_needs_it():
    newer = vector("north", 2, at=5)
    pending = version(policy(), NORTH, SOUTH)
    state = PolicyState(policy(), BASE, (NORTH, newer, SOUTH), (pending,))
    assert erasure_actions(state, now=at(100)) == []
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY, at=10)
    assert erasure_actions(replace(state, versions=(ready,)), now=at(100)) == [], "south's cohort may need it"
    without_replaced = version(policy(), newer, SOUTH, phase=Phase.READY, at=50)
    (erase,) = erasure_actions(replace(state, versions=(ready, without_replaced)), now=at(100))
    assert isinstance(erase, EraseBlob)
    assert erase.vector.name == NORTH.name


def test_blob_is_kept_while_another_policy_needs_it():
    newer = vector("north", 2, at=5)
    vectors = (NORTH, newer, SOUTH)
    mine = policy("mine")
    other = policy("other")
    still_merging = PolicyState(mine, BASE, vectors, (version(mine, NORTH, SOUTH),))
    done = PolicyState(other, BASE, vectors, (version(other, newer, SOUTH, phase=Phase.READY),))
    assert erasure_actions(done, now=at(100)) != []
    assert erasure_actions(still_merging, done, now=at(100)) == []


def test_vector_without_policy_is_kept():
    assert (
        plan_erasure(
            (),
            [VectorIndex((NORTH, SOUTH))],
            running=(),
            on_disk=(),
            backbones_with_statistics=(),
            policies=(),
            now=at(1e6),
        )
        == {}
    )


def test_resources_expire_after_retention_unless_still_in_use():
    merge_policy = policy(retention_days=2)
    ready = version(merge_policy, NORTH, phase=Phase.READY)
    revoked = version(merge_policy, SOUTH, phase=Phase.REVOKED)
    north = erased(NORTH, 0)
    south = erased(SOUTH, 0)

    def expired_names(days: float, *on_disk: str) -> list[str]:
        expired = expired_resources(
            [merge_policy], [ready, revoked], [north, south], on_disk=on_disk, now=at(days * 86400)
        )
        return [resource.name for resource in expired]

    assert expired_names(1.9) == []
    assert expired_names(2.1) == [revoked.name, south.name], "north's is in a model that is used"
    assert expired_names(2.1, revoked.name) == [], "its files go first"
