"""A policy's first update waits for its founders."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta

import pytest

from aggregator.control.status.update_progress import FOUNDERS_ADVICE, update_status
from tests.aggregator.control.consortium import Consortium
from tests.aggregator.control.founding_cost import measure, start_over_a_week
from tests.aggregator.control.planning.promises import SEEDS, assert_promises, status
from tests.aggregator.control.year import DAY, WEEK
from tests.aggregator.samples import START

MINUTE = timedelta(minutes=1)
FIRST_UPLOAD = START + 30 * MINUTE
DEADLINE = FIRST_UPLOAD + 10 * DAY


def begun_by(hospitals: str, expected: str = "abcdef", **spec: object) -> Consortium:
    """A consortium two days after these hospitals have started."""
    consortium = Consortium(dict.fromkeys("abcdef", 30), expectedMembers=[*expected], **spec)
    consortium.send_new_data(*hospitals)
    consortium.run(2 * DAY)
    return consortium


def run_until(consortium: Consortium, time) -> None:
    consortium.run(time - consortium.aggregator.now)


def progress(consortium: Consortium):
    return update_status(consortium.aggregator.state, consortium.aggregator.now)


@pytest.mark.parametrize(("size", "trainings"), [(4, [2, 2, 2, 2]), (5, [2, 2, 2, 2, 3])])
@pytest.mark.parametrize(("absentees", "last_day"), [((), 7), (("absent",), 10)])
def test_founders_train_twice_and_an_odd_one_costs_a_top_up(size, trainings, absentees, last_day):
    consortium = start_over_a_week(size, absentees)
    assert sorted(consortium.trainings.values()) == trainings
    assert int(measure(consortium).last_model_day) == last_day
    assert_promises(consortium)


@pytest.mark.parametrize("seed", SEEDS[: len(SEEDS) // 4])
def test_no_founder_trains_more_than_three_times_whatever_the_timing(seed):
    rng = random.Random(seed)
    minutes = {f"h{number}": rng.choice((5, 40, 200, 600)) for number in range(rng.randint(2, 7))}
    consortium = Consortium(minutes, expectedMembers=[*minutes, *rng.choice(("", "x", "xy"))])
    consortium.send_new_data(*minutes)
    period = rng.choice((None, DAY / 2))  # so that all retrain within the ordinary wait
    for agent in consortium.agents.values():
        agent.starts_at += rng.random() * WEEK
        agent.period = period
    consortium.run(3 * WEEK)
    assert max(consortium.trainings.values()) <= 3
    assert_promises(consortium)


def test_retraining_and_top_ups_wait_ten_days_which_no_latecomer_prolongs():
    consortium = begun_by("ab")
    assert consortium.served.has_final_head
    run_until(consortium, DEADLINE - 60 * MINUTE)
    consortium.send_new_data("c")
    run_until(consortium, DEADLINE - MINUTE)
    assert consortium.trainings == dict.fromkeys("abc", 1)
    consortium.run(120 * MINUTE)
    assert consortium.served.latest_contributors == set("abc")
    assert consortium.served.spec.generation == 1


def test_each_merge_waits_one_day_for_the_last_founder():
    consortium = begun_by("ab", expected="abc")
    assert DAY <= consortium.served.status.ready_at - FIRST_UPLOAD < DAY + 10 * MINUTE
    consortium.edit_policy(expectedMembers=[*"abcde"])
    consortium.send_new_data("c", "d")
    consortium.run(DAY)
    assert set(consortium.served.hospitals) == set("ab")
    consortium.run(60 * MINUTE)
    assert set(consortium.served.hospitals) == set("abcd")


def test_status_names_the_founders_the_deadline_and_a_way_on_that_works():
    consortium = begun_by("ab", expected="abcd")
    way_on = "(to go on now, list only the others in expectedMembers)"
    assert status(consortium).endswith(f"until 2030-01-11 00:30:00Z for the expected members c, d {way_on}")
    update = progress(consortium)
    assert (update.step, update.awaited_hospitals, update.waits_until) == ("Collecting", ("c", "d"), DEADLINE)
    assert update.message.endswith(way_on)
    consortium.edit_policy(expectedMembers=[*"ab"])
    consortium.run(MINUTE)
    assert consortium.trainings == dict.fromkeys("ab", 2)


def test_status_offers_no_way_on_to_a_single_hospital():
    assert status(begun_by("a", expected="ab")).endswith("for the expected members b")


def test_status_advises_expected_members_only_during_the_first_update():
    consortium = begun_by("a", expected="")
    assert FOUNDERS_ADVICE in progress(consortium).message
    consortium.send_new_data("b")
    consortium.run()
    assert FOUNDERS_ADVICE not in progress(consortium).message


@pytest.mark.parametrize("generations", [{"waitSeconds": 86400}, {"most": 0}])
def test_policy_with_its_own_wait_or_without_retraining_goes_on_after_a_day(generations):
    assert progress(begun_by("ab", generations=generations)).step == "Ended"


def test_update_after_a_withdrawal_waits_for_no_founder():
    consortium = begun_by("abc")
    consortium.withdraw("c")
    consortium.run(2 * DAY)
    assert consortium.served.spec.generation == 1


@pytest.mark.parametrize(
    "record", [{"replaces_final_model": True}, {"started_at": START + 365 * DAY}], ids=["lost record", "wrong clock"]
)
def test_no_wait_follows_from(record):
    aggregator = begun_by("ab").aggregator
    state = replace(aggregator.state, update=aggregator.state.update.model_copy(update=record))
    assert state.training_plan.requests(aggregator.now).keys() == set("ab")


def test_wait_outlasts_a_first_merge_before_any_agent_has_polled():
    aggregator = Consortium({}, expectedMembers=[*"abcd"]).aggregator
    for hospital in "ab":
        aggregator.handle(("arrive", hospital))
    aggregator.reconcile()
    aggregator.now += 2 * DAY
    aggregator.reconcile()
    assert aggregator.state.ready
    assert aggregator.state.training_plan.waits(aggregator.now)[0].hospitals == ("c", "d")


def test_without_expected_members_overdue_top_ups_go_to_the_least_trained():
    cost = measure(start_over_a_week(8, None))
    assert (cost.median_trainings, cost.most_trainings, cost.total_trainings) == (5.5, 7, 40)
