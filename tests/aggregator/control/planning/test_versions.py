"""The lifecycle of versions: jobs, retries, quarantine and retirement."""

from dataclasses import replace
from typing import Any

from aggregator.cluster.metrics import OperatorMetrics
from aggregator.control.job_runner import MAX_ATTEMPTS, JobFailure
from aggregator.control.planning.actions import RecordEvaluations, RunJob, WakeAt
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.planning.versions import abandon_versions, apply_job_failure, plan_versions
from aggregator.resources.vector import DataVector
from aggregator.resources.version import Phase
from tests.aggregator.control.states import (
    EAST,
    JOB_REPORT,
    NORTH,
    SOUTH,
    Planner,
    saved_phases,
    state_of,
)
from tests.aggregator.samples import BASE, at, evaluation, policy, vector, version

REASON = "its norm is 100 times the median"


def test_suspended_policy_finishes_pending_version():
    merge_policy = policy(quiet=0, suspend=True)
    started = version(merge_policy, NORTH, SOUTH)
    state = state_of(merge_policy, (NORTH, SOUTH, EAST), (started,))
    assert plan_versions(state, at(1e6)) == [RunJob(started.name)]


def test_pending_version_runs_one_job_and_becomes_ready():
    pending = version(policy(), NORTH, SOUTH)
    state = state_of(policy(), (NORTH, SOUTH), (pending,))
    assert plan_versions(state, at(1)) == [RunJob(pending.name)]
    (save,) = plan_versions(replace(state, reports={pending.name: JOB_REPORT}), at(4))
    status = save.resource.status
    assert (status.phase, status.ready_at, status.weights_sha256) == (Phase.READY, at(4), "w")
    assert plan_versions(replace(state, versions=(save.resource,)), at(5)) == []


def test_running_job_needs_no_action():
    pending = version(policy(), NORTH, SOUTH)
    state = state_of(policy(), (NORTH, SOUTH), (pending,), running=frozenset({pending.name}))
    assert plan_versions(state, at(1)) == []


def test_failed_job_retries_with_backoff_until_max_attempts():
    pending = version(policy(), NORTH, SOUTH)
    state = state_of(policy(), (NORTH, SOUTH), (pending,))
    for attempt in range(1, MAX_ATTEMPTS):
        failed = apply_job_failure(state.versions[0], JobFailure("not finite", is_transient=False, at=at(0)))
        state = replace(state, versions=(failed,))
        assert plan_versions(state, at(2**attempt - 1)) == [WakeAt(at(2**attempt))]
        assert plan_versions(state, at(2**attempt)) == [RunJob(pending.name)]
    failed = apply_job_failure(state.versions[0], JobFailure("not finite", is_transient=False, at=at(0)))
    assert (failed.status.phase, failed.status.message) == (Phase.FAILED, "not finite")
    given_up = replace(state, versions=(failed,))
    assert plan_versions(given_up, at(1e6)) == [], "the same inputs are not tried again"


def test_transient_job_failure_is_retried_indefinitely():
    pending = version(policy(), NORTH, SOUTH)
    for _ in range(10 * MAX_ATTEMPTS):
        pending = apply_job_failure(pending, JobFailure("disk full", is_transient=True, at=at(0)))
    state = state_of(policy(), (NORTH, SOUTH), (pending,))
    assert plan_versions(state, at(29)) == [WakeAt(at(30))]
    assert plan_versions(state, at(30)) == [RunJob(pending.name)]


def test_changing_base_model_supersedes_pending_version():
    old = version(policy(), NORTH, SOUTH)
    other = replace(BASE, digest="sha256:" + "c" * 64)
    state = state_of(policy(base=other.digest), (NORTH, SOUTH), (old,), base=other)
    assert saved_phases(plan_versions(state, at(1))) == {old.name: Phase.SUPERSEDED}


def test_retry_time_in_the_far_future_is_ignored():
    waiting = version(policy(), NORTH, SOUTH, retry_at=at(365 * 86400))
    assert plan_versions(state_of(policy(), (NORTH, SOUTH), (waiting,)), at(1)) == [RunJob(waiting.name)]


def test_new_version_is_the_newest_although_the_clock_has_gone_back():
    planner = Planner.with_model(generations={"most": 0})
    planner.seconds = -3600
    planner.upload("abc")
    planner.evaluate("abc")
    assert planner.state.served.vector_names == {"a-2", "b-2", "c-2"}


def test_ready_versions_beyond_history_limit_are_retired():
    merge_policy = policy(history=2)
    ready = [
        version(merge_policy, vector("north", number), SOUTH, phase=Phase.READY, at=number) for number in (1, 2, 3, 4)
    ]
    newest = (vector("north", 4), SOUTH)
    assert set(saved_phases(plan_versions(state_of(merge_policy, newest, tuple(ready)), at(9)))) == {
        ready[0].name,
        ready[1].name,
    }


def test_history_limit_keeps_the_model_from_before_a_joiner_and_the_one_at_the_gate():
    planner = Planner.with_model("ab", historyLimit=1)
    before_joiner = planner.newest.name
    planner.upload("abc")
    planner.finish("abc")
    served = planner.newest.name
    planner.edit(gate={})
    planner.upload("abc")
    planner.finish("abc")
    at_gate = planner.newest.name
    planner.upload("abc")
    assert [ready.name for ready in planner.state.ready] == [before_joiner, served, at_gate, planner.update.version]


def test_history_limit_keeps_a_served_model_that_is_no_last_model():
    merge_policy = policy(history=1)
    served = version(merge_policy, NORTH, SOUTH, phase=Phase.READY, is_last=False)
    held = version(merge_policy, NORTH, EAST, phase=Phase.READY, at=9, is_last=False)
    held = held.with_gate_decision("it is not the last model of its update", now=at(9))
    assert plan_versions(state_of(merge_policy, versions=(served, held)), at(10)) == []


def test_pending_version_of_deleted_policy_is_superseded():
    pending = version(policy("gone"), NORTH, SOUTH)
    ready = version(policy("gone"), NORTH, EAST, phase=Phase.READY)
    assert saved_phases(abandon_versions((pending, ready), at(1))) == {pending.name: Phase.SUPERSEDED}


def test_new_evaluation_of_ready_version_is_recorded_once():
    first = version(policy(), NORTH, SOUTH, phase=Phase.READY)
    state = state_of(policy(), (NORTH, SOUTH), (first,))
    evaluated = replace(state, evaluators={first.name: frozenset({"west"})})
    assert plan_versions(evaluated, at(1000)) == [RecordEvaluations(first.name)]
    status = first.status.model_copy(update={"evaluation": evaluation(west=True)})
    assert plan_versions(replace(evaluated, versions=(first.model_copy(update={"status": status}),)), at(1000)) == []


def plan_with_east_as_outlier(*vectors: DataVector) -> list[Any]:
    """Return the plan after a job has reported east as an outlier."""
    pending = version(policy(), *vectors)
    report = {**JOB_REPORT, "outliers": {"east-1": REASON}}
    return plan_versions(state_of(policy(), vectors, (pending,), reports={pending.name: report}), at(1))


def test_build_failure_is_final_only_if_the_outlier_was_accepted():
    pending = version(policy(), NORTH, EAST)
    accepted = EAST.model_copy(update={"spec": EAST.spec.model_copy(update={"accepted": True})})
    report = {"outliers": {"east-1": REASON}, "failure": "the network answers nonsense"}
    for vectors, phase in (((NORTH, EAST), Phase.SUPERSEDED), ((NORTH, accepted), Phase.FAILED)):
        actions = plan_versions(state_of(policy(), vectors, (pending,), reports={pending.name: report}), at(1))
        assert saved_phases(actions)[pending.name] is phase


def quarantined_vector() -> DataVector:
    east: DataVector = plan_with_east_as_outlier(NORTH, SOUTH, EAST)[0].resource
    return east


def test_outlier_vector_is_quarantined_with_reason():
    outlier, superseded = (action.resource for action in plan_with_east_as_outlier(NORTH, SOUTH, EAST))
    assert outlier.quarantine_reason == REASON
    assert superseded.status.phase is Phase.SUPERSEDED
    assert "east-1" in superseded.status.message


def test_accepting_quarantined_vector_includes_it_in_merge():
    quarantined = quarantined_vector()
    accepted = quarantined.model_copy(update={"spec": quarantined.spec.model_copy(update={"accepted": True})})
    assert accepted.quarantine_reason == ""
    assert list(saved_phases(plan_with_east_as_outlier(NORTH, SOUTH, accepted)).values()) == [Phase.READY]


def test_object_gauge_counts_only_current_quarantined_vectors():
    metrics = OperatorMetrics()
    quarantined = quarantined_vector()

    def count(state: str, *vectors: DataVector) -> float | None:
        metrics.set_object_counts([VectorIndex(vectors)], (), ())
        return metrics.registry.get_sample_value("datavector_operator_objects", {"kind": "DataVector", "state": state})

    assert count("Quarantined", NORTH, SOUTH, quarantined) == 1
    assert count("Stored", NORTH, SOUTH, quarantined) == 2
    assert count("Quarantined", NORTH, SOUTH, quarantined, vector("east", 2)) is None
