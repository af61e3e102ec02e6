"""A policy's first update waits for its founders."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta

import pytest

from aggregator.control.planning.actions import SaveUpdate
from aggregator.control.status.update_progress import FOUNDERS_ADVICE, update_status
from tests.aggregator.control.consortium import Consortium, agent_settings
from tests.aggregator.control.erasing import ErasingConsortium
from tests.aggregator.control.founding_cost import measure, start_over_a_week
from tests.aggregator.control.planning.promises import SEEDS, assert_promises, status
from tests.aggregator.control.year import DAY, WEEK
from tests.aggregator.samples import START

MINUTE = timedelta(minutes=1)
FIRST_UPLOAD = START + 30 * MINUTE
FIRST_MERGE = FIRST_UPLOAD + MINUTE  # after the quiet period
DEADLINE = FIRST_MERGE + 10 * DAY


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
@pytest.mark.parametrize("absentees", [(), ("absent",)])
def test_founders_train_twice_and_an_odd_one_costs_a_top_up(size, trainings, absentees):
    consortium = start_over_a_week(size, absentees)
    assert sorted(consortium.trainings.values()) == trainings
    cost = measure(consortium)
    assert 0 < cost.last_model_day - (cost.first_model_day + 10 if absentees else 7) < 0.5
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


def test_ten_days_start_with_the_first_merge_and_not_with_a_pilot_upload():
    consortium = begun_by("a")
    consortium.run(2 * WEEK)
    assert status(consortium).endswith("until 10 days after the first merge for the expected members b, c, d, e, f")
    assert progress(consortium).waits_until is None
    consortium.send_new_data("b")
    consortium.run(DAY)
    assert progress(consortium).waits_until == DEADLINE + 2 * DAY + 2 * WEEK


def test_pilot_upload_costs_no_training():
    assert set(start_over_a_week(6, (), pilot=2 * WEEK).trainings.values()) == {2}


def test_new_base_model_before_the_first_merge_keeps_the_wait():
    consortium = begun_by("a")
    for _ in range(2):
        consortium.move()
        consortium.run(DAY)
    for hospital in "bcdef":
        consortium.send_new_data(hospital)
        consortium.run(1.5 * DAY)
    assert progress(consortium).number == 3
    assert consortium.trainings == {"a": 4, **dict.fromkeys("bcdef", 2)}


def test_new_base_model_after_the_first_merge_waits_for_no_founder():
    consortium = begun_by("ab")
    consortium.move()
    consortium.run(2 * DAY)
    assert consortium.served.spec.generation == 1


def test_later_merges_do_not_extend_the_ten_days():
    consortium = begun_by("ab", expected="abcdef")
    for hospitals in ("cd", "ab"):
        consortium.send_new_data(*hospitals)
        consortium.run(2 * DAY)
    assert consortium.editions_in(consortium.served) == {"a": 2, "b": 2, "c": 1, "d": 1}
    assert progress(consortium).waits_until == DEADLINE


def test_record_without_the_first_merge_keeps_the_deadline_that_0_21_announced():
    consortium = begun_by("ab")
    aggregator = consortium.aggregator
    old_record = aggregator.state.update.model_copy(update={"first_merged_at": None})
    aggregator.apply([SaveUpdate(consortium.policy, aggregator.state.update, (old_record,))])
    consortium.send_new_data("c", "d")
    consortium.run(2 * DAY)
    assert progress(consortium).waits_until == FIRST_UPLOAD + 10 * DAY


@pytest.mark.parametrize("knows_updates", [True, False], ids=["online", "offline bundles"])
@pytest.mark.parametrize(("expected", "wait"), [("abcd", DAY), ("abcde", timedelta())])
def test_missing_founder_holds_a_cohort_of_corrections_for_at_most_a_day(expected, wait, knows_updates):
    consortium = begun_by("abc", expected=expected)
    for agent in consortium.agents.values():
        agent.knows_updates = knows_updates
    consortium.send_new_data("a", "b")
    consortium.run(wait + 60 * MINUTE)
    assert consortium.editions_in(consortium.served) == {"a": 2, "b": 2, "c": 1}
    consortium.run()
    assert consortium.trainings == {"a": 3, "b": 3, "c": 2}
    assert_promises(consortium)


def test_lone_correction_waits_for_a_cohort_and_the_status_says_so():
    consortium = begun_by("abc", expected="abcd")
    consortium.send_new_data("a")
    consortium.run(3 * DAY)
    assert consortium.trainings == {"a": 2, "b": 1, "c": 1}
    assert consortium.editions_in(consortium.served)["a"] == 1
    assert "waiting for a cohort: a, until a new vector arrives from 1 other hospital" in status(consortium)
    consortium.send_new_data("b")
    consortium.run(60 * MINUTE)
    assert consortium.editions_in(consortium.served) == {"a": 2, "b": 2, "c": 1}


def test_second_round_of_corrections_is_merged_too():
    consortium = begun_by("abc", expected="abcd")
    for edition in (2, 3):
        consortium.send_new_data("a", "b")
        consortium.run(DAY + 60 * MINUTE)
        assert consortium.editions_in(consortium.served) == {"a": edition, "b": edition, "c": 1}


def test_lone_correction_can_be_corrected_again():
    consortium = begun_by("abc")
    for hospital in "aab":
        consortium.send_new_data(hospital)
        consortium.run(DAY)
    assert consortium.editions_in(consortium.served) == {"a": 3, "b": 2, "c": 1}


@pytest.mark.parametrize("knows_updates", [True, False], ids=["online", "offline bundles"])
def test_corrections_wait_at_most_two_days_for_a_final_head(knows_updates):
    consortium = Consortium(dict.fromkeys("ab", 30), expectedMembers=[*"abcd"])
    for agent in consortium.agents.values():
        agent.settings = agent_settings(evaluation={"enabled": False})
        agent.knows_updates = knows_updates
    for _ in range(2):
        consortium.send_new_data("a", "b")
        consortium.run(DAY)
    consortium.run(120 * MINUTE)
    assert not consortium.served.has_final_head
    assert consortium.editions_in(consortium.served) == {"a": 2, "b": 2}


def add_images_daily(hospitals: str, expected: str, *, knows_updates: bool = True) -> tuple[Consortium, set[str]]:
    """Run three nightly founders for ten days. Also return the backbones that were served with a final head."""
    consortium = Consortium(dict.fromkeys("abc", 30), expectedMembers=[*expected])
    for agent in consortium.agents.values():
        agent.period = DAY
        agent.knows_updates = knows_updates
    consortium.send_new_data(*"abc")
    consortium.run(DAY / 2)
    final = set()
    for _ in range(9):
        for hospital in hospitals:
            consortium.agents[hospital].edition += 1
        consortium.run(DAY)
        if consortium.served and consortium.served.has_final_head:
            final.add(consortium.served.spec.backbone_id)
    return consortium, final


@pytest.mark.parametrize(("expected", "trainings"), [("abcd", 6), ("abcde", 4)])
def test_daily_images_cost_no_daily_training_and_clients_get_final_models(expected, trainings):
    consortium, final = add_images_daily("abc", expected)
    assert max(consortium.trainings.values()) <= trainings
    assert len(final) >= 2


def test_daily_offline_bundles_do_not_keep_clients_from_final_models():
    _, final = add_images_daily("abc", "abcde", knows_updates=False)
    assert len(final) >= 2


def test_one_hospitals_daily_images_stop_costing_trainings_while_they_lack_a_cohort():
    consortium, _ = add_images_daily("a", "abcde")
    assert consortium.trainings == {"a": 3, "b": 1, "c": 1}
    consortium.run(WEEK)
    assert consortium.editions_in(consortium.served)["a"] == consortium.editions["a"]


def test_corrections_keep_the_minimum_interval_while_founders_are_awaited():
    consortium = begun_by("ab", trigger={"minIntervalSeconds": 4 * 86400})
    for _ in range(7):
        for hospital in "ab":
            consortium.agents[hospital].edition += 1
        consortium.run(DAY)
    assert consortium.trainings == dict.fromkeys("ab", 3)  # on days 0, 4 and 8
    assert consortium.editions_in(consortium.served) == dict.fromkeys("ab", 8)


@pytest.mark.parametrize("earlier", ["", "b"], ids=["after a merge", "while a correction lacks its cohort"])
def test_erasure_waits_for_no_founder(earlier):
    consortium = ErasingConsortium(dict.fromkeys("abc", 30), expectedMembers=[*"abcde"])
    consortium.send_new_data(*"abc")
    consortium.run(2 * DAY)
    consortium.send_new_data(*earlier)
    consortium.run(DAY)
    request = consortium.erase("b")
    consortium.run(2 * DAY)
    assert consortium.served.vector_names.isdisjoint(vector.name for vector in request.listed)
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
    assert status(consortium).endswith(f"until 2030-01-11 00:31:00Z for the expected members c, d {way_on}")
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
    consortium.offline.add("b")
    consortium.send_new_data("a")
    consortium.run(60 * MINUTE)
    assert (progress(consortium).number, progress(consortium).step) == (2, "Collecting")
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
    "record",
    [{"replaces_final_model": True}, {"started_at": START + 365 * DAY}, {"first_merged_at": START + 365 * DAY}],
    ids=["lost record", "wrong clock", "wrong clock at the merge"],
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


@pytest.mark.parametrize("seed", SEEDS[: len(SEEDS) // 4])
def test_promises_hold_whenever_founders_correct_their_data(seed):
    rng = random.Random(seed)
    minutes = {f"h{number}": rng.choice((5, 40, 600)) for number in range(rng.randint(2, 5))}
    consortium = Consortium(minutes, expectedMembers=[*minutes, *rng.choice(("", "x", "xy"))])
    period = rng.choice((None, DAY / 2))
    for hospital in [*minutes, *rng.choices([*minutes], k=4)]:
        consortium.agents[hospital].period = period
        consortium.send_new_data(hospital)
        consortium.run(rng.random() * 3 * DAY)
    consortium.run(3 * WEEK)
    assert_promises(consortium)
