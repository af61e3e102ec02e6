"""Data retention: which jobs are stopped, which files are deleted, and which resources expire."""

from dataclasses import replace

from aggregator.control.planning.actions import DeleteBlob, DeleteVersionFiles, StopJob
from aggregator.control.planning.retention import expired_resources, plan_file_removal
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.planning.versions import plan_versions
from aggregator.resources.version import Phase
from tests.aggregator.control.states import EAST, NORTH, SOUTH, erased, removals, state_of
from tests.aggregator.samples import at, policy, vector, version


def test_superseded_version_has_job_stopped_before_files_are_erased():
    old = version(policy(), NORTH, SOUTH, phase=Phase.SUPERSEDED)
    new = version(policy(), NORTH, SOUTH, EAST, phase=Phase.READY)
    name = frozenset({old.name})
    state = state_of(policy(), (NORTH, SOUTH, EAST), (old, new), running=name)
    assert plan_versions(state, at(560)) == []
    assert removals(state, on_disk=name, now=at(560)) == [StopJob(old.name)]
    ended = replace(state, running=frozenset())
    assert removals(ended, on_disk=name, now=at(560)) == [DeleteVersionFiles(old.name)]
    assert removals(ended, now=at(560)) == []


def test_revoked_version_is_erased_even_if_policy_is_deleted():
    revoked = version(policy("gone"), NORTH, SOUTH, phase=Phase.REVOKED)
    ready = version(policy("gone"), EAST, SOUTH, phase=Phase.READY)
    names = {revoked.name, ready.name}
    actions = plan_file_removal((revoked, ready), (), running=(), on_disk=names, policies=(), now=at(1))
    assert list(actions.values()) == [DeleteVersionFiles(revoked.name)]


def test_replaced_blob_is_erased_once_no_version_needs_it():
    newer = vector("north", 2, at=5)
    pending = version(policy(), NORTH, SOUTH)
    state = state_of(policy(), (NORTH, newer, SOUTH), (pending,))
    assert removals(state, now=at(100)) == []
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY, at=10)
    assert removals(replace(state, versions=(ready,)), now=at(100)) == [], "its replacement may be quarantined"
    without_replaced = version(policy(), newer, SOUTH, phase=Phase.READY, at=50)
    (delete,) = removals(replace(state, versions=(ready, without_replaced)), now=at(100))
    assert isinstance(delete, DeleteBlob)
    assert delete.vector.name == NORTH.name


def test_blob_is_kept_while_another_policy_needs_it():
    newer = vector("north", 2, at=5)
    vectors = (NORTH, newer, SOUTH)
    mine = policy("mine")
    other = policy("other")
    still_merging = state_of(mine, vectors, (version(mine, NORTH, SOUTH),))
    done = state_of(other, vectors, (version(other, newer, SOUTH, phase=Phase.READY),))
    assert removals(done, now=at(100)) != []
    assert removals(still_merging, done, now=at(100)) == []


def test_vector_without_policy_is_kept():
    assert (
        plan_file_removal(
            (),
            [VectorIndex((NORTH, SOUTH))],
            running=(),
            on_disk=(),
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
