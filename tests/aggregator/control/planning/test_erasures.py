"""Erasure by replacement, with the real planner and virtual agents. HISTORIES=1000 runs more random histories."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta

import pytest

from aggregator.control.status.overview import build_overview
from aggregator.resources.update import UpdateReason
from aggregator.resources.version import Phase, newest_ready
from aggregator.store.inbox import View
from aggregator.store.updates import Stage
from tests.aggregator.control.consortium import agent_settings
from tests.aggregator.control.erasing import ErasingConsortium, Request, one_request, without_slot_rule
from tests.aggregator.control.erasure_cost import SCHEDULES
from tests.aggregator.control.planning.promises import SEEDS, assert_promises, status
from tests.aggregator.control.year import DAY, MONTHLY

HOUR = timedelta(hours=1)
WAIT = timedelta(seconds=MONTHLY["generations"]["waitSeconds"])


def founded(hospitals: str = "abcdef", **spec: object) -> ErasingConsortium:
    """Return running agents that have a final model, two days into a minimum interval of a month."""
    consortium = ErasingConsortium(dict.fromkeys(hospitals, 30), **{**MONTHLY, **spec})
    consortium.send_new_data(*hospitals)
    consortium.run(2 * DAY)
    return consortium


def is_replaced(consortium: ErasingConsortium, request: Request) -> bool:
    return consortium.served.vector_names.isdisjoint(vector.name for vector in request.listed)


def update_count(consortium: ErasingConsortium) -> int:
    return consortium.aggregator.state.update.number


def stall_at_retraining(consortium: ErasingConsortium, hospital: str) -> Request:
    """Begin an erasure whose update waits for the expected member f."""
    consortium.edit_policy(expectedMembers=[*consortium.agents])
    consortium.offline.add("f")
    request = consortium.erase(hospital)
    consortium.run(DAY)
    assert consortium.aggregator.state.update.stage is Stage.FINISHING
    return request


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("size", [3, 5, 8, 20])
def test_erasure_costs_no_day_without_a_final_model_and_at_most_two_trainings(size, schedule):
    cost = one_request(size, schedule)
    assert (cost.without_final, cost.interim, cost.forced) == (0, 0, False)
    assert cost.trainings <= 2
    assert cost.replaced_on < cost.erased_on <= 28


def test_without_the_slot_rule_six_hospitals_never_get_a_clean_model():
    assert without_slot_rule(6, "Nightly").forced


def test_mark_skips_the_minimum_interval_and_does_not_restart_it():
    consortium = founded()
    before = consortium.aggregator.state.next_start.not_before(consortium.aggregator.now)
    request = consortium.erase("a")
    consortium.run(DAY)
    state = consortium.aggregator.state
    assert request.withdrawn_at
    assert not request.is_forced
    assert not consortium.lost_models
    assert (state.update.number, state.update.reason) == (2, UpdateReason.WITHDRAWAL), "the withdrawal needs no update"
    assert state.next_start.not_before(consortium.aggregator.now) == before
    consortium.run(30 * DAY)
    assert_promises(consortium)


def test_new_images_with_the_same_mark_wait_for_the_interval():
    consortium = founded()
    consortium.offline.add("f")  # it keeps the erasure open
    request = consortium.erase("a")
    consortium.run(DAY)
    consortium.aggregator.upload("a")
    consortium.run(DAY)
    assert is_replaced(consortium, request)
    assert not request.withdrawn_at
    assert update_count(consortium) == 2


@pytest.mark.parametrize("stage", [Stage.COLLECTING, Stage.FINISHING])
def test_mark_replaces_a_running_routine_update(stage):
    consortium = founded(trigger={}, expectedMembers=[*"abcdef"])
    consortium.send_new_data("b", "c")
    if stage is Stage.FINISHING:
        consortium.agents["f"].training_time = 5 * DAY
    else:
        consortium.offline.add("f")
    consortium.run(DAY)
    routine = consortium.aggregator.state.update
    assert (routine.reason, routine.stage) == (UpdateReason.NEW_DATA, stage)
    consortium.erase("a")
    consortium.run(HOUR)
    update = consortium.aggregator.state.update
    assert (update.number, update.reason) == (routine.number + 1, UpdateReason.WITHDRAWAL)


def test_mark_waits_for_the_update_of_another_erasure_and_then_asks_for_no_images():
    consortium = founded()
    first = stall_at_retraining(consortium, "a")
    second = consortium.erase("b")
    consortium.run(DAY)
    assert update_count(consortium) == 2
    assert "the erasure of a waits for f; the erasure of b waits for that of a" in status(consortium)
    consortium.run(WAIT - DAY)
    assert is_replaced(consortium, first)
    assert not is_replaced(consortium, second)
    assert update_count(consortium) == 3
    assert consortium.aggregator.state.update.stage is Stage.FINISHING, "it does not collect from the absent f"


def test_erasure_that_follows_a_held_back_one_asks_for_no_images():
    consortium = founded()
    consortium.edit_policy(gate={})
    consortium.erase("a")
    consortium.run(DAY)
    consortium.offline.add("f")
    assert "the erasure of a waits for a model without its old vectors to be served" in status(consortium)
    consortium.erase("b")
    consortium.run(DAY)
    assert consortium.aggregator.updates[3].stage is Stage.ENDED


def test_next_mark_counts_only_after_the_withdrawal_of_what_was_listed():
    consortium = founded()
    consortium.offline.add("f")
    first = consortium.erase("a")
    consortium.run(DAY)
    second = consortium.erase("a")
    consortium.run(DAY)
    assert is_replaced(consortium, first)
    assert update_count(consortium) == 2
    consortium.offline.clear()
    consortium.run(DAY)
    assert first.withdrawn_at < second.withdrawn_at
    assert not second.is_forced
    assert update_count(consortium) == 3


def test_slots_are_emptied_only_for_the_hospital_whose_marked_vector_is_merged():
    consortium = founded()
    stall_at_retraining(consortium, "a")
    consortium.erase("b")
    consortium.run(DAY)
    rows = consortium.aggregator.state.table.generations
    assert set(rows[1].merged) == set("abcde"), "they descend from a listed vector of b; that of f from one of a"


def test_slots_stay_while_the_marked_vector_waits_for_a_cohort():
    consortium = founded()
    consortium.offline.update("bcdef")
    served = consortium.served
    consortium.erase("a")
    consortium.run(DAY)
    rows = consortium.aggregator.state.table.generations
    assert (set(rows[0].waiting), set(rows[1].merged)) == ({"a"}, set("abcdef"))
    assert consortium.served == served
    assert "the erasure of a waits for b, c, d, e, f" in status(consortium)


def test_model_of_generation_0_is_not_served_while_the_emptied_slots_await_retraining():
    consortium = founded("abc", generations={})
    served = consortium.served
    consortium.offline.add("c")
    consortium.agents["b"].settings = agent_settings(training={"max_retrains_per_day": 1})  # the top-up
    consortium.edit_policy(generations={"waitSeconds": 3600})
    consortium.erase("a")
    consortium.run(DAY / 2)
    assert newest_ready(consortium.aggregator.state.versions).spec.generation == 0
    assert consortium.served.name == served.name
    consortium.run(3 * DAY)
    assert consortium.served.latest_contributors == {"a", "b"}


@pytest.mark.parametrize("cause", ["agents", "policy"])
def test_model_of_generation_0_replaces_the_old_one_if_nobody_will_retrain(cause):
    consortium = founded("abc")
    if cause == "policy":
        consortium.edit_policy(generations={"most": 0})
    else:
        for name in "ac":
            consortium.agents[name].settings = agent_settings(training={"retrain": False})
    request = consortium.erase("a")
    consortium.run(DAY)
    assert request.withdrawn_at
    assert not request.is_forced
    assert (consortium.served.spec.generation, consortium.served.has_final_head) == (0, True)


def test_absent_follower_holds_the_withdrawal_for_wait_seconds_and_the_page_names_it():
    consortium = founded()
    aggregator = consortium.aggregator
    consortium.offline.add("f")
    request = consortium.erase("a")
    consortium.run(DAY)
    served_at, _, _ = aggregator.timeline[-1]
    view = View(policies=(consortium.policy,), vectors=aggregator.state.vectors, versions=aggregator.state.versions)
    page = build_overview(view, {"trial": aggregator.state}, aggregator.now).progress["trial"]
    assert "The erasure of a waits for f to move on to the new model." in page.next_steps
    consortium.run(served_at + WAIT - HOUR - aggregator.now)
    assert not request.withdrawn_at
    consortium.offline.add("a")
    consortium.run(2 * HOUR)
    assert "the erasure of a waits for its agent to withdraw the old vectors" in status(consortium)
    consortium.offline.remove("a")
    consortium.run(HOUR)
    assert request.withdrawn_at
    assert "erasure" not in status(consortium)


def test_follower_whose_release_is_revoked_anyway_holds_no_withdrawal():
    consortium = founded()
    consortium.offline.add("f")
    request = consortium.erase("a")
    consortium.run(DAY)
    consortium.withdraw("e")
    consortium.run(DAY)
    assert request.withdrawn_at


def test_later_updates_do_not_prolong_the_wait_for_an_absent_follower():
    consortium = founded(trigger={}, historyLimit=1, expectedMembers=[*"abcde"])
    consortium.offline.add("f")
    request = consortium.erase("a")
    for _ in range(5):
        consortium.run(2 * DAY)
        consortium.send_new_data("b", "c")
    assert request.withdrawn_at


def test_wait_for_followers_begins_when_the_gate_lets_the_model_pass():
    consortium = founded()
    consortium.edit_policy(gate={})
    consortium.offline.add("f")
    request = consortium.erase("a")
    consortium.run(WAIT + DAY)
    consortium.edit_policy(gate={"approved": newest_ready(consortium.aggregator.state.versions).name})
    consortium.run(DAY)
    assert is_replaced(consortium, request)
    assert not request.withdrawn_at


def test_older_model_without_the_hospital_does_not_end_the_wait_for_followers():
    consortium = founded("abc")
    consortium.agents["d"] = replace(consortium.agents["a"], name="d", edition=0, trained=("", 0), evaluated=set())
    consortium.send_new_data("d")
    consortium.run(WAIT + DAY)
    consortium.offline.add("c")
    request = consortium.erase("d")
    consortium.run(DAY)
    assert is_replaced(consortium, request)
    assert not request.withdrawn_at


@pytest.mark.parametrize("seed", SEEDS)
def test_every_erasure_ends_before_its_deadline_and_cohorts_hold(seed):
    rng = random.Random(seed)
    spec = rng.choice((MONTHLY, {"trigger": {}, "generations": {"most": rng.randint(0, 2)}}))
    consortium = founded("abcdefg"[: rng.randint(2, 7)], historyLimit=rng.choice((1, 5)), **spec)
    for _ in range(6):
        hospital = rng.choice(sorted(consortium.members))
        match rng.choice(("erasure", "erasure", "images", "absence")):
            case "erasure":
                consortium.erase(hospital, within=365 * DAY)
            case "images":
                consortium.send_new_data(hospital)
            case "absence":
                consortium.offline ^= {hospital}
        consortium.run(rng.choice((HOUR / 4, HOUR, 2 * HOUR, 3 * DAY)))
    consortium.offline.clear()
    consortium.run(70 * DAY)
    assert all(request.withdrawn_at and not request.is_forced for request in consortium.requests)
    assert all(served for _, served, _ in consortium.aggregator.timeline), "clients always have a model"
    listed = {vector.name for request in consortium.requests for vector in request.listed}
    versions = consortium.aggregator.versions
    tainted = {name for name, version in versions.items() if version.vector_names & listed}
    assert all(versions[name].status.phase is Phase.REVOKED for name in tainted)
    assert all(
        consortium.aggregator.vectors[name].spec.start not in tainted for name in consortium.aggregator.files.blobs
    )
    assert_promises(consortium)
