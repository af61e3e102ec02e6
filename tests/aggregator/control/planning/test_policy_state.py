"""Vector selection, version naming and debouncing for one policy."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from aggregator.control.planning.actions import RunJob, WakeAt
from aggregator.control.planning.debounce import merge_due_at
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.retention import plan_erasure
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.planning.versions import plan_versions
from aggregator.resources.common import Metadata
from aggregator.resources.version import Phase, StatisticsUpload
from datavector.labels import multilabel_classes
from tests.aggregator.control.states import EAST, NORTH, SOUTH, created_vector_sets, erased, without_file
from tests.aggregator.samples import BASE, at, policy, statistics_upload, vector, version


def test_two_vectors_of_one_hospital_count_once_towards_min_hospitals():
    state = PolicyState(policy(min_hospitals=2), BASE, (NORTH, vector("north", 2, at=5)))
    assert plan_versions(state, at(1e6)) == []


def test_merge_waits_for_quiet_period_after_last_upload():
    state = PolicyState(policy(min_hospitals=2, quiet=60), BASE, (NORTH, SOUTH))
    assert plan_versions(state, at(69)) == [WakeAt(at(70))]
    assert created_vector_sets(state, at(70)) == [("north-1", "south-1")]


def test_quiet_period_is_measured_from_stored_timestamps():
    state = PolicyState(policy(quiet=60), BASE, (NORTH, SOUTH))
    assert created_vector_sets(state, at(1e6)) == [("north-1", "south-1")]


def test_stream_of_uploads_is_merged_after_max_wait():
    uploads = tuple(vector(f"h{number}", at=50 * number) for number in range(10))
    state = PolicyState(policy(min_hospitals=2, quiet=60, max_wait=300), BASE, uploads)
    assert plan_versions(state, at(349)) == [WakeAt(at(350))], "the second hospital met the minimum at 50"
    assert len(created_vector_sets(state, at(350))) == 1


def test_repeated_uploads_of_one_hospital_delay_merge_at_most_max_wait():
    north_uploads = tuple(vector("north", number, at=50 * number) for number in range(1, 10))
    state = PolicyState(
        policy(min_hospitals=2, quiet=60, max_wait=300), BASE, (*north_uploads, vector("south", at=100))
    )
    assert plan_versions(state, at(399)) == [WakeAt(at(400))]
    assert created_vector_sets(state, at(400)) == [("north-9", "south-1")]


def test_max_wait_ignores_uploads_before_the_last_merged_vector():
    merge_policy = policy(quiet=60, max_wait=300)
    unmerged, merged, newest = (vector("north", number, at=at) for number, at in ((1, 0), (2, 100), (3, 1000)))
    ready = version(merge_policy, merged, SOUTH, phase=Phase.READY, at=200)
    state = PolicyState(merge_policy, BASE, (unmerged, merged, newest, SOUTH), (ready,))
    assert merge_due_at(state, at(1000)) == at(1060)


def test_far_future_timestamps_do_not_delay_merge_or_retry():
    year = 365 * 86400
    state = PolicyState(policy(quiet=60), BASE, (NORTH, vector("south", at=year)))
    assert created_vector_sets(state, at(1000)) == [("north-1", "south-1")]
    waiting = version(policy(), NORTH, SOUTH, retry_at=at(year))
    assert plan_versions(PolicyState(policy(), BASE, (NORTH, SOUTH), (waiting,)), at(1)) == [RunJob(waiting.name)]
    skewed = PolicyState(policy(quiet=60), BASE, (NORTH, vector("south", at=100)))
    assert plan_versions(skewed, at(90)) == [WakeAt(at(160))], "a small clock skew is tolerated"


def test_highest_sequence_of_a_hospital_is_merged():
    state = PolicyState(policy(quiet=0), BASE, (vector("north", 2, at=1), vector("north", 10, at=0), SOUTH))
    assert created_vector_sets(state, at(10)) == [("north-10", "south-1")]


def test_equal_sequences_are_resolved_by_storage_time_in_any_order():
    first = vector("north", 1, at=0, content="x")
    second = vector("north", 1, at=5, content="a")
    for vectors in itertools.permutations((first, second, SOUTH)):
        assert created_vector_sets(PolicyState(policy(quiet=0), BASE, vectors), at(10)) == [("a", "south-1")]
    for vectors in itertools.permutations((first, vector("north", 1, at=0, content="y"), SOUTH)):
        assert created_vector_sets(PolicyState(policy(quiet=0), BASE, vectors), at(10)) == [("south-1", "y")]


def test_hospital_with_withdrawn_newest_vector_is_excluded():
    state = PolicyState(policy(quiet=0), BASE, (NORTH, vector("north", 2, withdrawn=True), SOUTH))
    assert created_vector_sets(state, at(1e6)) == []


def test_version_name_is_independent_of_vector_order():
    names = {version(policy(), *vectors).name for vectors in itertools.permutations((NORTH, SOUTH, EAST))}
    assert len(names) == 1
    assert names.pop().startswith("brain-")


@pytest.mark.parametrize("other", [policy(method="mean"), policy("other")], ids=["method", "policy"])
def test_version_name_depends_on_method_and_policy(other):
    assert version(other, NORTH, SOUTH).name != version(policy(), NORTH, SOUTH).name


def test_version_is_independent_of_quiet_period_and_history_limit():
    assert version(policy(quiet=1, history=2), NORTH, SOUTH) == version(policy(), NORTH, SOUTH)


@pytest.mark.parametrize("change", [{"hospital": "west"}, {"sample_count": 101}, {"class_counts": (50, 49)}])
def test_version_name_depends_on_hospital_and_sample_counts(change):
    other = NORTH.model_copy(update={"spec": NORTH.spec.model_copy(update=change)})
    assert version(policy(), other, SOUTH).name != version(policy(), NORTH, SOUTH).name


def test_multilabel_version_records_class_counts_of_newest_vectors():
    newer = vector("north", 2, images=300)
    state = PolicyState(policy(), replace(BASE, classes=multilabel_classes(("effusion",))), (NORTH, newer, SOUTH))
    assert state.desired_version.spec.class_counts == {"north": (150, 150), "south": (50, 50)}
    assert state.desired_version.name == replace(state, base=BASE).desired_version.name
    assert "classCounts" not in replace(state, base=BASE).desired_version.dump()["spec"]


def test_version_name_fits_63_characters_with_longest_policy_name():
    state = PolicyState(policy("p" * 52, quiet=0), BASE, tuple(vector(f"{character}" * 63) for character in "ab"))
    (action,) = plan_versions(state, at(1))
    assert len(action.version.name) == 63


def test_version_name_depends_on_statistics_but_not_their_order_or_time():
    north = statistics_upload("north")
    south = statistics_upload("south")
    east = statistics_upload("east", at=7)

    def name(**feature_statistics: StatisticsUpload) -> str:
        return version(policy(), NORTH, SOUTH, EAST, feature_statistics=feature_statistics).name

    assert name(north=north, south=south) == name(south=replace(south, at=at(9)), north=north)
    names = {name(), name(north=north, south=south), name(north=north, south=east), name(north=north, east=south)}
    assert len(names) == 4
    assert name(north=north) == name(), "one hospital's statistics are not used"


def test_identical_vectors_of_two_hospitals_are_both_merged():
    north = vector("north", content="same")
    south = vector("south", content="same")
    named = [
        data_vector.model_copy(update={"metadata": Metadata(name=f"{data_vector.spec.hospital}-same")})
        for data_vector in (north, south)
    ]
    assert created_vector_sets(PolicyState(policy(quiet=0), BASE, tuple(named)), at(1)) == [
        ("north-same", "south-same")
    ]
    one, other = (version(policy(), *order) for order in (named, named[::-1]))
    assert one.spec == other.spec


def test_newer_vector_without_file_neither_replaces_nor_erases_older_one():
    merge_policy = policy()
    older = vector("north")
    other = vector("south")
    newer = without_file(vector("north", 2))
    state = PolicyState(merge_policy, BASE, (older, other, newer))
    assert {data_vector.name for data_vector in state.vectors_to_add} == {"north-1", "south-1"}
    assert (
        plan_erasure(
            [],
            [VectorIndex((older, other, newer))],
            running=(),
            on_disk=(),
            backbones_with_statistics=(),
            policies=(),
            now=at(0),
        )
        == {}
    )


def test_erased_vector_is_never_merged():
    state = PolicyState(policy(quiet=0, together=1), BASE, (erased(NORTH, 0), SOUTH))
    assert [data_vector.name for data_vector in state.vectors_to_add] == ["south-1"]
