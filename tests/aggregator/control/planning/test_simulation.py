"""Property tests on random histories of uploads, withdrawals, jobs, evaluations, clock changes and crashes."""

from __future__ import annotations

import itertools
from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from aggregator.control.job_runner import MAX_ATTEMPTS
from aggregator.resources.version import Phase
from tests.aggregator.control.simulation import HOSPITALS, POLICIES, Aggregator
from tests.aggregator.samples import at

HOSPITAL = st.sampled_from(HOSPITALS)
EVENTS = st.lists(
    st.one_of(
        st.tuples(st.just("arrive"), HOSPITAL),
        st.tuples(st.just("withdraw"), HOSPITAL),
        st.tuples(st.just("evaluate"), HOSPITAL),
        st.tuples(st.just("retrain"), HOSPITAL),
        st.tuples(st.just("finish"), st.integers(0, 3)),
        st.tuples(st.just("fail"), st.integers(0, 3)),
        st.tuples(st.just("kill"), st.integers(0, 3)),
        st.tuples(st.just("advance"), st.sampled_from((1, 30, 61, 201, 600, -60, -7200))),
    ),
    max_size=25,
)


def replay(events: list[tuple[str, object]], crashes: Iterable[int] = ()) -> Aggregator:
    aggregator = Aggregator(crashes)
    for event in events:
        aggregator.handle(event)
        aggregator.settle()
    return aggregator


def contents(resources):
    """Leave out the resource versions, which count the writes."""
    return {name: (resource.spec, resource.status) for name, resource in resources.items()}


def finish_all_jobs(aggregator: Aggregator) -> None:
    for _ in range(100):
        due_at = aggregator.settle()
        if aggregator.jobs.started:
            aggregator.handle(("finish", 0))
        elif due_at is None:
            return
        else:
            aggregator.now = due_at
    raise AssertionError("waits for ever")


@given(EVENTS)
def test_every_policy_converges_to_its_desired_version(events):
    aggregator = replay(events)
    finish_all_jobs(aggregator)
    for merge_policy in POLICIES:
        state = aggregator.policy_state(merge_policy)
        ready = aggregator.ready_versions(merge_policy)
        if len(state.hospitals) < merge_policy.spec.trigger.min_hospitals:
            assert ready == []
            continue
        desired_name = state.desired_version.name
        desired = aggregator.versions[desired_name]
        assert desired.status.phase is Phase.READY or desired.status.message == "no luck"
        assert len(ready) <= merge_policy.spec.history_limit + merge_policy.spec.generations.most + 2, (
            "starts are kept, too, and the model from before a hospital joined"
        )
        if desired.status.phase is Phase.READY:
            assert ready[-1].name == desired_name, "clients take the version that became Ready last"


@given(EVENTS, st.lists(st.integers(0, 3), max_size=40))
def test_crashes_between_actions_do_not_change_final_state(events, crashes):
    undisturbed = replay(events)
    disturbed = replay(events, crashes)
    assert contents(disturbed.versions) == contents(undisturbed.versions)
    assert contents(disturbed.vectors) == contents(undisturbed.vectors)
    assert (disturbed.files.blobs, disturbed.files.on_disk, disturbed.jobs.started) == (
        undisturbed.files.blobs, undisturbed.files.on_disk, undisturbed.jobs.started,
    )  # fmt: skip


@given(EVENTS, HOSPITAL)
def test_withdrawal_yields_same_version_as_never_joining(events, withdrawn_hospital):
    """Each hospital uploads only once."""
    uploads = [(kind, name) for kind, name in events if kind == "arrive"]
    sent = [("arrive", name) for name in dict.fromkeys(name for _, name in uploads)]
    after_withdrawal = replay([*sent, *itertools.repeat(("finish", 0), 20), ("withdraw", withdrawn_hospital)])
    never_joined = replay([event for event in sent if event[1] != withdrawn_hospital])
    for aggregator in (after_withdrawal, never_joined):
        finish_all_jobs(aggregator)
    for merge_policy in POLICIES:
        newest = [
            [version.name for version in aggregator.ready_versions(merge_policy)][-1:]
            for aggregator in (after_withdrawal, never_joined)
        ]
        assert newest[0] == newest[1]


def test_version_with_thresholds_stays_served_until_next_is_evaluated():
    aggregator = Aggregator()
    served = []
    for event in (("arrive", "north"), ("arrive", "south"), ("evaluate", "north")) * 2:
        aggregator.handle(event)
        finish_all_jobs(aggregator)
        served.append(dict(aggregator.served))
    first = served[2]
    held = served[4]
    newest = {merge_policy.name: aggregator.ready_versions(merge_policy)[-1].name for merge_policy in POLICIES}
    assert held == first
    assert served[5] == newest
    assert not set(first.values()) & set(newest.values())


def test_uploads_every_minute_do_not_starve_merges():
    aggregator = replay([("arrive", "south")])
    for _ in range(30):
        aggregator.handle(("arrive", "north"))
        for _ in set(aggregator.jobs.started):  # each Job took until the next vector was there
            aggregator.handle(("finish", 0))
        aggregator.settle()
        aggregator.handle(("advance", 60))
    newest = [aggregator.ready_versions(merge_policy)[-1].status.ready_at for merge_policy in POLICIES]
    assert all(ready_at > at(20 * 60) for ready_at in newest)


def test_repeatedly_failing_job_ends_in_failed_phase():
    aggregator = replay([("arrive", "north")])
    for number in range(3 * MAX_ATTEMPTS):
        for _ in set(aggregator.jobs.started):
            aggregator.handle(("kill" if number % 3 else "fail", 0))
        aggregator.settle()
        aggregator.handle(("advance", 600))
        aggregator.settle()
    outcomes = {
        (model_version.status.phase, model_version.status.message) for model_version in aggregator.versions.values()
    }
    assert outcomes == {(Phase.FAILED, "no luck")}
    assert aggregator.files.on_disk == set()
