"""The promises of docs/reference.md#timing, on histories in which trainings take time.

HISTORIES=1000 runs more of the random ones.
"""

from __future__ import annotations

import os
import random
from datetime import timedelta

import pytest

from tests.aggregator.control.consortium import Consortium
from tests.aggregator.control.planning.promises import (
    SEEDS,
    assert_promises,
    assert_up_to_date,
    slots,
    status,
)

UNEQUAL = {"a": 10, "b": 15, "c": 40, "d": 60}  # minutes per training


def draw_minutes(rng: random.Random) -> dict[str, int]:
    return {f"h{number}": rng.choice((5, 10, 15, 40, 60, 200, 600)) for number in range(rng.randint(2, 7))}


def live(seed: int, **spec: object) -> Consortium:
    """Hospitals join, vanish, return, send new data and withdraw. In the end all members stay online."""
    rng = random.Random(seed)
    minutes = draw_minutes(rng)
    consortium = Consortium(minutes, **spec, **rng.choice(({}, {"expectedMembers": [*minutes]})))
    for _ in range(rng.randint(4, 14)):
        hospital = rng.choice([*minutes])
        event = rng.choice(("new data", "new data", "vanish or return", "vanish or return", "withdraw"))
        if hospital not in consortium.members or event == "new data":
            consortium.send_new_data(hospital)
        elif event == "withdraw":
            consortium.withdraw(hospital)
        else:
            consortium.offline ^= {hospital}
        consortium.run(timedelta(minutes=rng.choice((0, 0, 12, 45, 300, 5000))))
    consortium.run()
    assert_absent_hospitals_delay_nobody(consortium)
    consortium.offline.clear()
    consortium.run()
    return consortium


def assert_absent_hospitals_delay_nobody(consortium: Consortium) -> None:
    online = consortium.members - consortium.offline
    if len(online) >= consortium.policy.spec.trigger.min_hospitals:
        assert_up_to_date(consortium, online)
        vectors = consortium.aggregator.vectors.values()
        if all(vector.has_consent for vector in vectors):
            sent = {(vector.spec.hospital, vector.spec.generation) for vector in vectors}
            assert set(slots(consortium, consortium.served)) == sent, "what an absent hospital sent is not merged"


@pytest.mark.parametrize("seed", SEEDS)
def test_random_history_keeps_every_promise(seed):
    assert_promises(live(seed))


def test_absent_hospital_in_the_fallback_after_a_withdrawal_delays_nobody():
    assert_promises(live(348))


@pytest.mark.parametrize("seed", SEEDS[: len(SEEDS) // 5])
@pytest.mark.parametrize(
    "spec",
    [
        {"generations": {"most": 0}},
        {"generations": {"most": 2}},
        {"trigger": {"minHospitals": 3, "together": 3}},
        {"historyLimit": 1},
    ],
    ids=["no retraining", "two retrainings", "cohorts of three", "one kept version"],
)
def test_random_history_keeps_every_promise_with_other_policies(seed, spec):
    assert_promises(live(seed, **spec))


@pytest.mark.parametrize("seed", SEEDS)
def test_expected_members_train_exactly_twice_whatever_their_speed(seed):
    rng = random.Random(seed)
    minutes = draw_minutes(rng)
    consortium = Consortium(minutes, expectedMembers=[*minutes])
    for hospital in minutes:
        consortium.send_new_data(hospital)
        consortium.run(timedelta(minutes=rng.choice((0, 5, 100))))
    consortium.run()
    assert consortium.trainings == dict.fromkeys(minutes, 2)
    assert_promises(consortium)


def test_retraining_waits_the_stated_time_for_an_expected_member_that_never_comes():
    consortium = Consortium(UNEQUAL, expectedMembers=[*UNEQUAL], generations={"waitSeconds": 86400})
    consortium.send_new_data("a", "b")
    consortium.run(timedelta(days=1, minutes=9))
    assert consortium.served.hospitals == ("a", "b")
    assert consortium.trainings == {"a": 1, "b": 1}
    assert status(consortium).endswith("generation 0 waits until 2030-01-02 00:10:00Z for the expected members c, d")
    consortium.run(timedelta(minutes=2))
    assert consortium.trainings == {"a": 2, "b": 2}
    assert status(consortium).endswith("is Ready; asked to retrain for generation 1: a, b; missing members: c, d")


def founded(*hospitals: str) -> Consortium:
    consortium = Consortium(UNEQUAL)
    consortium.send_new_data(*hospitals)
    consortium.run()
    return consortium


def test_status_names_who_is_asked_and_why_while_a_hospital_joins():
    consortium = founded("a", "b")
    consortium.send_new_data("c")
    consortium.run(timedelta(minutes=45))
    assert status(consortium).split("; ")[1:] == [
        "waiting for a cohort: c, until a new vector arrives from 1 other hospital",
        "update 2 is collecting first vectors",
        "asked for a top-up of generation 0, as far as the cohort needs one: any of a, b",
    ]
    consortium.run(timedelta(minutes=10))
    assert status(consortium).split("; ")[-2:] == [
        "asked to repeat generation 1: a, b, as their parent models lack newer vectors",
        "asked to retrain for generation 1: c",
    ]


def test_hospital_counts_as_retrained_only_with_its_current_data():
    consortium = founded("a", "b", "c")
    consortium.send_new_data("a")
    consortium.run(timedelta(minutes=10))
    consortium.offline.add("a")
    consortium.run()
    assert "2 of 3 hospitals have retrained (not yet: a)" in status(consortium)


def test_clients_never_get_a_start_model_in_place_of_a_retrained_one():
    consortium = founded("a", "b")
    earlier = set(consortium.releases)
    consortium.send_new_data("c")
    consortium.run()
    [start] = [
        version for name, version in consortium.releases.items() if name not in earlier and not version.spec.start
    ]
    assert start.condition("Served").message == "it is only the parent model of generation 1"


def test_model_from_before_a_hospital_joined_is_served_after_its_withdrawal():
    consortium = founded("a", "b")
    before = consortium.served.name
    consortium.send_new_data("c")
    consortium.run()
    consortium.offline |= {"a", "b"}
    consortium.withdraw("c")
    consortium.run()
    assert consortium.served.name == before


def test_hospitals_join_and_send_new_data_at_a_bounded_cost():
    """With HOSPITALS=20 and -s, it prints the figures of bench/README.md#twenty-hospitals."""
    size = int(os.environ.get("HOSPITALS", "8"))
    consortium = Consortium({f"h{number:02}": 30 for number in range(size)})
    for phase in ("joining", "new data"):
        for agent in consortium.agents.values():
            agent.trainings, agent.downloads = 0, []
        for hospital in consortium.agents:
            consortium.send_new_data(hospital)
            consortium.run()
        trainings = sorted(consortium.trainings.values())
        downloads = sorted(len(agent.downloads) for agent in consortium.agents.values())
        peak_files = consortium.aggregator.peak_files
        print(f"{phase}: trainings {trainings}, downloads {downloads}, peak files {peak_files}")
        assert max(trainings) <= (11 if size < 20 else 12)
    assert_promises(consortium)
    assert consortium.aggregator.peak_files <= 3 * size + 2 * 9, "three vectors per hospital, and nine versions"
