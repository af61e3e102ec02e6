"""The status sentence: what it says in each situation, and that it stays short."""

from dataclasses import replace

import pytest

from aggregator.store.restore_hold import RestoreHold
from tests.aggregator.control.states import DAY, Planner
from tests.aggregator.samples import BASE, at, vector


def test_sentence_follows_a_first_update():
    planner = Planner(expectedMembers=[*"abc"])
    sentences = [planner.status.waiting_for]
    for work, hospitals in (
        *((planner.upload, name) for name in "abc"),
        (planner.retrain, "abc"),
        (planner.evaluate, "abc"),
    ):
        work(hospitals)
        sentences.append(planner.status.waiting_for)
    assert sentences == [
        "Collecting: no vector yet; waiting for a, b, c",
        "Collecting: 1 of 3 have uploaded; waiting for b, c",
        "Collecting: 2 of 3 have uploaded; waiting for c until 11 Jan 00:00 UTC",
        "Retraining: 0 of 3 have retrained; waiting for a, b, c until 2 Jan 00:00 UTC",
        "Evaluating: 0 of 3 have evaluated; waiting for a, b, c until 5 Feb 00:00 UTC",
        f"{planner.newest.name} is served",
    ]


def test_sentence_follows_the_trigger_without_expected_members():
    planner = Planner()
    planner.ends_jobs = False
    assert planner.status.waiting_for == "Collecting: no vector yet; waiting for 2 hospitals"
    planner.upload("a")
    assert planner.status.waiting_for == "Collecting: 1 of 2 have uploaded; waiting for 1 more hospital to join"
    planner.upload("b")
    assert planner.status.waiting_for.endswith("2 of 2 have uploaded; merging at 1 Jan 00:01 UTC unless more arrive")
    planner.wait(60)
    name = planner.update.pending_version
    assert planner.status.waiting_for == f"Merging: {name} is being built"
    planner.change(troubles={name: ("Unschedulable", "no node takes it")})
    assert planner.status.waiting_for == f"Merging: {name} is stuck: no node takes it"


def test_step_that_lacks_a_cohort_says_whom_it_needs():
    planner = Planner.with_model()
    planner.upload("a")
    planner.have_nothing_new("bc")
    assert planner.status.waiting_for.endswith("waiting for a cohort: 1 of b, c must train again")
    planner.report("bc", retraining_refusal="training.retrain")
    assert planner.status.waiting_for.endswith("waiting for a cohort, and no other hospital accepts top-ups")


def test_retraining_that_lacks_enough_names_hospitals_that_are_no_members():
    planner = Planner(expectedMembers=["a"])
    planner.upload("abc")
    planner.retrain("a")
    assert planner.status.waiting_for == "Retraining: 1 of 2 have retrained; waiting for any of b, c"


def test_step_that_lacks_enough_names_the_members_that_decline():
    planner = Planner(expectedMembers=[*"abc"])
    planner.upload("a")
    planner.report("bc", training_refusal="privacy.min_noise")
    assert planner.status.waiting_for.endswith("waiting for 1 more hospital; declined by b, c")


def test_retraining_that_lacks_enough_after_its_deadline_says_when_it_is_skipped():
    planner = Planner(expectedMembers=[*"abc"])
    planner.upload("abc")
    planner.wait(2 * DAY)
    assert planner.status.waiting_for.endswith("waiting for a, b, c until 5 Feb 00:00 UTC")


def test_long_reason_is_cut_between_clauses():
    planner = Planner.with_model()
    planner.change(versions_with_thresholds=frozenset({planner.newest.name}))
    planner.upload("abc")
    planner.retrain("abc")
    planner.wait(35 * DAY)
    assert planner.status.waiting_for == f"{planner.newest.name} is not served: it waits for a hospital to evaluate it"


def test_ended_update_says_why_there_is_no_newer_model():
    held = Planner.with_model(gate={})
    assert held.status.waiting_for == f"{held.newest.name} is not served: it waits for manual approval"
    paced = Planner.with_model(trigger={"minIntervalSeconds": 30 * DAY})
    paced.upload("ab")
    assert paced.status.waiting_for == f"{paced.newest.name} is served; new data wait until 31 Jan 00:00 UTC"
    paced.failing = {0}
    paced.wait(31 * DAY)
    assert paced.status.waiting_for == f"{paced.update.failed_version} failed: not finite"


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"base": replace(BASE, is_retired=True)}, "`datavector base upgrade`, and name that in the policy"),
        ({"base": None}, "not found"),
        ({"is_store_full": True}, "the store is full"),
        ({"hold": RestoreHold({"b": frozenset()})}, "withheld until the agents of b connect"),
        ({"replay_grace_until": at(200)}, "hospitals have until 1 Jan 00:03 UTC to replay withdrawals"),
    ],
    ids=["retired", "no base model", "full", "restored", "outage"],
)
def test_obstacle_replaces_the_progress(change, expected):
    planner = Planner.with_model()
    planner.change(**change)
    assert expected in planner.status.waiting_for
    assert len(planner.status.waiting_for) <= 120


@pytest.mark.parametrize(
    ("length", "names"), [(5, "00000, 00001, 00002, 00003, 00004 and 93 more"), (63, "98 hospitals")]
)
def test_sentence_has_as_many_names_as_fit(length, names):
    members = [f"{number:0{length}}" for number in range(100)]
    planner = Planner(expectedMembers=members)
    planner.change(*map(vector, members[-2:]))
    assert planner.status.waiting_for.endswith(f"; waiting for {names} until 11 Jan 00:00 UTC")


def test_details_are_in_conditions():
    planner = Planner.with_model()
    planner.outliers = {"c-3"}
    planner.report("b", failure="disk")
    planner.erase("a")
    planner.upload("abc")
    messages = {condition.type: condition.message for condition in planner.status.conditions}
    assert messages["UploadsUsed"].startswith("c-3 is quarantined: it is outsized; accept it with")
    assert messages["AgentsWorking"] == "trying again after a failure: b (disk)"
    assert messages["ErasuresDone"].startswith(
        "an erasure of a waits for a model without its old uploads to be served, until"
    )
    assert planner.status.erasure_deadline == planner.state.erasures[0].deadline
