"""The lifecycle of versions: jobs, retries, feature statistics and outlier quarantine."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from aggregator.cluster.metrics import OperatorMetrics
from aggregator.control.job_runner import MAX_ATTEMPTS, JobFailure
from aggregator.control.planning.actions import RecordEvaluations, RunJob, WakeAt
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.planning.versions import abandon_versions, apply_job_failure, plan_versions
from aggregator.control.status.policy_status import explain_wait
from aggregator.resources.vector import DataVector
from aggregator.resources.version import Phase
from tests.aggregator.control.states import (
    EAST,
    JOB_REPORT,
    NORTH,
    SOUTH,
    created_vector_sets,
    finished,
    saved_phases,
    state_with_statistics,
)
from tests.aggregator.samples import BASE, PROVISIONAL_HEAD, at, evaluation, policy, statistics_upload, vector, version

REASON = "its norm is 100 times the median"


def test_later_upload_triggers_next_version_after_its_quiet_period():
    merge_policy = policy(quiet=60)
    state = PolicyState(
        merge_policy, BASE, (NORTH, SOUTH, EAST), (version(merge_policy, NORTH, SOUTH, phase=Phase.READY),)
    )
    assert plan_versions(state, at(501)) == [WakeAt(at(560))]
    assert created_vector_sets(state, at(560)) == [("east-1", "north-1", "south-1")]


def test_suspended_policy_finishes_pending_version_but_creates_none():
    merge_policy = policy(quiet=0, suspend=True)
    started = version(merge_policy, NORTH, SOUTH)
    state = PolicyState(merge_policy, BASE, (NORTH, SOUTH, EAST), (started,))
    assert plan_versions(state, at(1e6)) == [RunJob(started.name)]
    assert explain_wait(state, at(1e6)).message == "suspended: set suspend to false to resume"


def test_pending_version_runs_one_job_and_becomes_ready():
    pending = version(policy(), NORTH, SOUTH)
    state = PolicyState(policy(), BASE, (NORTH, SOUTH), (pending,))
    assert plan_versions(state, at(1)) == [RunJob(pending.name)]
    (save,) = plan_versions(replace(state, reports={pending.name: JOB_REPORT}), at(4))
    status = save.resource.status
    assert (status.phase, status.ready_at, status.weights_sha256, status.head) == (
        Phase.READY,
        at(4),
        "w",
        PROVISIONAL_HEAD,
    )
    assert plan_versions(replace(state, versions=(save.resource,)), at(5)) == []


def test_running_job_needs_no_action():
    pending = version(policy(), NORTH, SOUTH)
    state = PolicyState(policy(), BASE, (NORTH, SOUTH), (pending,), running=frozenset({pending.name}))
    assert plan_versions(state, at(1)) == []


def test_failed_job_retries_with_backoff_until_max_attempts():
    pending = version(policy(), NORTH, SOUTH)
    state = PolicyState(policy(), BASE, (NORTH, SOUTH), (pending,))
    for attempt in range(1, MAX_ATTEMPTS):
        failed = apply_job_failure(state.versions[0], JobFailure("not finite", is_transient=False, at=at(0)))
        state = replace(state, versions=(failed,))
        assert plan_versions(state, at(2**attempt - 1)) == [WakeAt(at(2**attempt))]
        assert plan_versions(state, at(2**attempt)) == [RunJob(pending.name)]
        assert explain_wait(state, at(0)).message == f"{pending.name} is Pending; the last attempt failed: not finite"
    failed = apply_job_failure(state.versions[0], JobFailure("not finite", is_transient=False, at=at(0)))
    assert (failed.status.phase, failed.status.message) == (Phase.FAILED, "not finite")
    given_up = replace(state, versions=(failed,))
    assert plan_versions(given_up, at(1e6)) == [], "the same inputs are not tried again"
    assert explain_wait(given_up, at(1e6)).message == f"{pending.name} failed: not finite"


def test_transient_job_failure_is_retried_indefinitely():
    pending = version(policy(), NORTH, SOUTH)
    for _ in range(10 * MAX_ATTEMPTS):
        pending = apply_job_failure(pending, JobFailure("disk full", is_transient=True, at=at(0)))
    state = PolicyState(policy(), BASE, (NORTH, SOUTH), (pending,))
    assert plan_versions(state, at(29)) == [WakeAt(at(30))]
    assert plan_versions(state, at(30)) == [RunJob(pending.name)]


def test_changing_base_model_supersedes_pending_version():
    old = version(policy(), NORTH, SOUTH)
    other = replace(BASE, digest="sha256:" + "c" * 64)
    state = PolicyState(policy(base=other.digest), other, (NORTH, SOUTH), (old,))
    assert saved_phases(plan_versions(state, at(1))) == {old.name: Phase.SUPERSEDED}


def test_new_upload_is_merged_after_a_failed_version():
    failed = version(policy(), NORTH, SOUTH, phase=Phase.FAILED)
    assert created_vector_sets(PolicyState(policy(), BASE, (NORTH, SOUTH, EAST), (failed,)), at(560)) == [
        ("east-1", "north-1", "south-1")
    ]


def test_running_job_finishes_before_a_new_upload_is_merged():
    old = version(policy(), NORTH, SOUTH)
    new = version(policy(), NORTH, SOUTH, EAST)
    state = PolicyState(policy(), BASE, (NORTH, SOUTH, EAST), (old,), running=frozenset({old.name}))
    assert plan_versions(state, at(560)) == []
    done = replace(state, running=frozenset(), reports={old.name: JOB_REPORT})
    assert saved_phases(plan_versions(done, at(560))) == {old.name: Phase.READY}
    (create,) = plan_versions(replace(state, running=frozenset(), versions=(finished(old, at(560)),)), at(561))
    assert create.version.name == new.name


def test_version_with_stuck_job_is_superseded_by_newer_one():
    old = version(policy(), NORTH, SOUTH).with_message("Unschedulable", "no node takes it", now=at(0))
    new = version(policy(), NORTH, SOUTH, EAST)
    stuck = {old.name: ("Unschedulable", "no node takes it")}
    state = PolicyState(policy(), BASE, (NORTH, SOUTH, EAST), (old,), running=frozenset(stuck), troubles=stuck)
    actions = plan_versions(state, at(560))
    assert saved_phases(actions) == {old.name: Phase.SUPERSEDED}
    assert actions[-1].version.name == new.name


def test_superseded_version_is_reset_to_pending_when_desired_again():
    ready = version(policy(), NORTH, SOUTH).with_phase(
        Phase.READY, now=at(20), release_digest="sha256:1", ready_at=at(20)
    )
    old = ready.with_phase(Phase.SUPERSEDED, now=at(30))
    (save,) = plan_versions(PolicyState(policy(), BASE, (NORTH, SOUTH), (old,)), at(100))
    assert save.resource.status.phase is Phase.PENDING
    assert (save.resource.status.release_digest, save.resource.status.ready_at) == ("", None)


def test_ready_versions_beyond_history_limit_are_retired():
    merge_policy = policy(history=2)
    ready = [
        version(merge_policy, vector("north", number), SOUTH, phase=Phase.READY, at=number) for number in (1, 2, 3, 4)
    ]
    newest = (vector("north", 4), SOUTH)
    assert set(saved_phases(plan_versions(PolicyState(merge_policy, BASE, newest, tuple(ready)), at(9)))) == {
        ready[0].name,
        ready[1].name,
    }


def test_reverting_policy_serves_earlier_version_again():
    sum_policy = policy(method="sum")
    mean_policy = policy(method="mean")
    first = version(sum_policy, NORTH, SOUTH, phase=Phase.READY, at=20)
    second = version(mean_policy, NORTH, SOUTH, phase=Phase.READY, at=30)
    (save,) = plan_versions(PolicyState(sum_policy, BASE, (NORTH, SOUTH), (first, second)), at(40))
    assert (save.resource.name, save.resource.status.ready_at) == (first.name, at(40))
    assert plan_versions(PolicyState(sum_policy, BASE, (NORTH, SOUTH), (save.resource, second)), at(40)) == []


def test_policy_change_skips_quiet_period():
    mean_policy = policy(method="mean", quiet=60)
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY, at=20)
    assert created_vector_sets(PolicyState(mean_policy, BASE, (NORTH, SOUTH), (ready,)), at(21)) == [
        ("north-1", "south-1")
    ]


def test_pending_version_of_deleted_policy_is_superseded():
    pending = version(policy("gone"), NORTH, SOUTH)
    ready = version(policy("gone"), NORTH, EAST, phase=Phase.READY)
    assert saved_phases(abandon_versions((pending, ready), at(1))) == {pending.name: Phase.SUPERSEDED}


def test_head_refit_needs_statistics_of_two_hospitals_and_quiet_period():
    assert plan_versions(state_with_statistics("north"), at(1e6)) == []
    state = state_with_statistics("north", "south")
    assert plan_versions(state, at(1159)) == [WakeAt(at(1160))]
    (create,) = plan_versions(state, at(1160))
    (first,), second = state.versions, create.version
    assert (second.spec.inputs, second.spec.backbone_id) == (first.spec.inputs, first.spec.backbone_id)
    assert [entry.hospital for entry in second.spec.feature_statistics] == ["north", "south"]
    assert plan_versions(replace(state, versions=(first, finished(second, at(1160)))), at(1161)) == []


def test_late_statistics_wait_for_their_own_quiet_period():
    state = state_with_statistics("north", "south")
    (create,) = plan_versions(state, at(1160))
    (first,) = state.versions
    statistics = {**state.feature_statistics[first.spec.backbone_id], "east": statistics_upload("east", at=9000)}
    later = replace(
        state,
        versions=(first, finished(create.version, at(1160))),
        feature_statistics={first.spec.backbone_id: statistics},
    )
    assert plan_versions(later, at(9001)) == [WakeAt(at(9060))]


def test_stream_of_statistics_delays_version_at_most_max_wait():
    assert plan_versions(state_with_statistics("north", "south", "east", apart=120), at(1249)) == [WakeAt(at(1250))]


def test_new_evaluation_of_ready_version_is_recorded_once():
    state = state_with_statistics()
    (first,) = state.versions
    evaluated = replace(state, evaluators={first.name: frozenset({"west"})})
    assert plan_versions(evaluated, at(1000)) == [RecordEvaluations(first.name)]
    status = first.status.model_copy(update={"evaluation": evaluation(west=True)})
    assert plan_versions(replace(evaluated, versions=(first.model_copy(update={"status": status}),)), at(1000)) == []


def plan_with_east_as_outlier(*vectors: DataVector) -> list[Any]:
    """Return the plan after a job has reported east as an outlier."""
    pending = version(policy(), *vectors)
    report = {**JOB_REPORT, "outliers": {"east-1": REASON}}
    return plan_versions(PolicyState(policy(), BASE, vectors, (pending,), reports={pending.name: report}), at(1))


def test_build_failure_is_final_only_if_the_outlier_was_accepted():
    pending = version(policy(), NORTH, EAST)
    accepted = EAST.model_copy(update={"spec": EAST.spec.model_copy(update={"accepted": True})})
    report = {"outliers": {"east-1": REASON}, "failure": "the network answers nonsense"}
    for vectors, phase in (((NORTH, EAST), Phase.SUPERSEDED), ((NORTH, accepted), Phase.FAILED)):
        actions = plan_versions(PolicyState(policy(), BASE, vectors, (pending,), reports={pending.name: report}), at(1))
        assert saved_phases(actions)[pending.name] is phase


def quarantined_vector() -> DataVector:
    east: DataVector = plan_with_east_as_outlier(NORTH, SOUTH, EAST)[0].resource
    return east


def test_outlier_vector_is_quarantined_with_reason_and_rest_are_merged():
    outlier, superseded = (action.resource for action in plan_with_east_as_outlier(NORTH, SOUTH, EAST))
    assert outlier.quarantine_reason == REASON
    assert superseded.status.phase is Phase.SUPERSEDED
    assert "east-1" in superseded.status.message
    state = PolicyState(policy(), BASE, (NORTH, SOUTH, outlier), (superseded,))
    assert created_vector_sets(state, at(1)) == [("north-1", "south-1")]
    assert (
        f"east-1 is quarantined: {REASON}"
        in explain_wait(replace(state, policy=policy(min_hospitals=3)), at(1)).message
    )


def test_accepting_quarantined_vector_includes_it_in_merge():
    quarantined = quarantined_vector()
    accepted = quarantined.model_copy(update={"spec": quarantined.spec.model_copy(update={"accepted": True})})
    assert accepted.quarantine_reason == ""
    assert created_vector_sets(PolicyState(policy(), BASE, (NORTH, SOUTH, accepted)), at(1e6)) == [
        ("east-1", "north-1", "south-1")
    ]
    assert list(saved_phases(plan_with_east_as_outlier(NORTH, SOUTH, accepted)).values()) == [Phase.READY]


def test_quarantined_vector_does_not_fall_back_to_older_one():
    quarantined = quarantined_vector()
    newer = quarantined.model_copy(update={"spec": quarantined.spec.model_copy(update={"sequence": 2})})
    state = PolicyState(policy(), BASE, (NORTH, SOUTH, vector("east", content="east-0"), newer))
    assert {data_vector.spec.hospital for data_vector in state.vectors_to_add} == {"north", "south"}


def test_object_gauge_counts_only_current_quarantined_vectors():
    metrics = OperatorMetrics()
    quarantined = quarantined_vector()

    def count(state: str, *vectors: DataVector) -> float | None:
        metrics.set_object_counts([VectorIndex(vectors)], (), ())
        return metrics.registry.get_sample_value("datavector_operator_objects", {"kind": "DataVector", "state": state})

    assert count("Quarantined", NORTH, SOUTH, quarantined) == 1
    assert count("Stored", NORTH, SOUTH, quarantined) == 2
    assert count("Quarantined", NORTH, SOUTH, quarantined, vector("east", 2)) is None
