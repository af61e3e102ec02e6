"""Updates of the model while images keep coming. HISTORIES=1000 runs more of the random histories."""

from __future__ import annotations

import random
from collections import Counter
from datetime import timedelta
from itertools import pairwise

import pytest

from aggregator.control.planning.planner import update_scope
from aggregator.control.planning.update_steps import MAX_STALL
from aggregator.control.status.policy_status import with_policy_status
from aggregator.store.updates import Stage
from tests.aggregator.control.consortium import Consortium, agent_settings
from tests.aggregator.control.planning.founding import founded
from tests.aggregator.control.planning.promises import SEEDS, assert_promises, status
from tests.aggregator.control.year import DAY, MONTHLY, WEEK, run_year

MAX_CONNECTIONS = 12  # weekly ones, until a hospital's new images are in a served final model
HARD_SEEDS = [
    pytest.param(36, id="a move waits for a weekly hospital that grows"),
    pytest.param(851, id="a late vector hides late statistics"),
]


def grow(seed: int, *, plans_updates: bool = True) -> Consortium:
    """Hospitals add images, and connect weekly or always, through upgrades, a move or a withdrawal."""
    rng = random.Random(seed)
    minutes = {f"h{number}": rng.choice((5, 40, 600)) for number in range(rng.randint(2, 5))}
    spec = rng.choice(({}, {"expectedMembers": [*minutes]}, {"generations": MONTHLY["generations"]}, MONTHLY))
    consortium = Consortium(minutes, retentionDays=1, **spec)
    aggregator = consortium.aggregator
    rates = {name: rng.choice((0, 0.3, 1, 1)) for name in minutes}
    upgrades = {name: rng.choice((0, 0, 6, 99)) for name in minutes}
    aggregator_upgrade = rng.choice((0, 0, 5))
    event, event_week = rng.choice(("", "move", "withdrawal")), rng.randint(1, 8)
    is_shuffled = rng.random() < 0.5
    offsets = {name: rng.random() for name in minutes}
    consortium.send_new_data(*minutes)
    for agent in consortium.agents.values():
        agent.period = rng.choice((WEEK, WEEK, None))
    editions = []
    calm_from = max(aggregator_upgrade, event_week if event else 0)
    for week in range(calm_from + MAX_CONNECTIONS + 3):
        is_upgraded = plans_updates and week >= aggregator_upgrade  # 0.16 takes every input at once
        aggregator.skipped_scopes = frozenset(() if is_upgraded else [update_scope(consortium.policy.name)])
        if (event, week) == ("move", event_week):
            consortium.move()
        elif (event, week) == ("withdrawal", event_week) and len(minutes) > 2:
            consortium.withdraw("h0")
        for agent in map(consortium.agents.get, sorted(consortium.members)):
            agent.knows_updates = week >= upgrades[agent.name]
            agent.edition += rng.random() < rates[agent.name]
            agent.starts_at = aggregator.now + 6 * DAY * (rng.random() if is_shuffled else offsets[agent.name])
        editions.append(consortium.editions)
        consortium.run(WEEK)
        if len(editions) >= calm_from + MAX_CONNECTIONS:
            assert_served(consortium, editions[-MAX_CONNECTIONS])
    for agent in map(consortium.agents.get, consortium.members):
        agent.period = None
    consortium.run()
    return consortium


def assert_served(consortium: Consortium, editions: dict[str, int]) -> None:
    served = consortium.served
    kind = (served.has_final_head, served.spec.generation, served.spec.base_model_ref)
    assert kind == (True, 1, consortium.aggregator.base.digest), "the model is frozen"
    merged = consortium.editions_in(served)
    assert all(merged.get(name, 0) >= editions[name] for name in consortium.members), "the model is frozen"


def assert_never_older(consortium: Consortium) -> None:
    is_fallback = False  # after a withdrawal. The next model may lack a hospital that had to leave with its cohort.
    for (_, earlier, _), (_, later, _) in pairwise(consortium.aggregator.timeline):
        if earlier and later:
            assert later.spec.base_model_ref >= earlier.spec.base_model_ref
        if earlier and consortium.members.issuperset(earlier.hospitals):
            editions = (consortium.editions_in(earlier) if is_fallback else {}) | consortium.editions_in(later)
            assert all(editions[name] >= edition for name, edition in consortium.editions_in(earlier).items())
        is_fallback = bool(earlier) and not consortium.members.issuperset(earlier.hospitals)


def assert_only_final_models(consortium: Consortium) -> None:
    results = [
        (update.number, version)
        for _, version, update in consortium.aggregator.timeline
        if version and update and update.replaces_final_model and version.status.ready_at > update.started_at
        if update.stage is not Stage.MERGING or not version.has_final_head  # late work on the previous model
    ]
    assert all(version.has_final_head for _, version in results)
    assert max(Counter(number for number, _ in results).values(), default=0) <= 1, "an update serves two models"


@pytest.mark.parametrize("seed", [*SEEDS, *HARD_SEEDS])
def test_new_images_of_every_hospital_reach_clients(seed):
    consortium = grow(seed)
    assert_never_older(consortium)
    assert_only_final_models(consortium)
    assert_promises(consortium)


def test_model_freezes_without_updates():
    with pytest.raises(AssertionError, match="the model is frozen"):
        [grow(seed, plans_updates=False) for seed in range(20)]


@pytest.mark.parametrize(("period", "max_age"), [(None, 45), (WEEK, 65)])
def test_monthly_min_interval_bounds_the_cost_of_a_year(period, max_age):
    year = run_year(2, period, MONTHLY)
    assert 10 <= year.models <= 13
    assert year.trainings <= 30
    assert year.age_days <= max_age


def test_new_images_wait_for_the_min_interval_and_only_older_agents_train_meanwhile():
    consortium = founded(**MONTHLY)
    consortium.agents["b"].knows_updates = False
    consortium.send_new_data("a", "b")
    consortium.run(27 * DAY)
    assert consortium.trainings == {"a": 2, "b": 3, "c": 2}
    assert status(consortium).endswith("next update can begin at 2030-01-31 00:30:00Z, with the waiting uploads of b")
    consortium.run(2 * DAY)
    assert consortium.editions_in(consortium.served) == {"a": 2, "b": 2, "c": 1}


def test_joining_withdrawing_and_moving_do_not_wait_for_the_min_interval():
    consortium = founded(**MONTHLY)
    consortium.send_new_data("d")
    consortium.run(2 * DAY)
    assert consortium.served.hospitals == ("a", "b", "c", "d")
    consortium.withdraw("a")
    consortium.run(2 * DAY)
    assert_served(consortium, consortium.editions)
    consortium.move()
    consortium.run(2 * DAY)
    assert_served(consortium, consortium.editions)


def test_update_collects_until_the_slowest_member_has_answered():
    consortium = founded(generations=MONTHLY["generations"])
    consortium.offline.add("c")
    consortium.send_new_data("a", "b")
    consortium.run(WEEK)
    assert status(consortium).endswith("is collecting first vectors, and waits until 2030-01-11 00:30:00Z for c")
    models = len(consortium.aggregator.timeline)
    consortium.send_new_data("c")
    consortium.run(DAY)
    assert consortium.editions_in(consortium.served, 1) == dict.fromkeys("abc", 2)
    assert len(consortium.aggregator.timeline) == models + 1


def test_no_time_limit_merges_a_single_vector():
    consortium = founded("ab")
    versions = set(consortium.aggregator.versions)
    consortium.offline.add("b")
    consortium.send_new_data("a")
    consortium.run(3 * MAX_STALL)
    assert set(consortium.aggregator.versions) == versions


def test_vector_without_a_cohort_is_not_replaced_daily():
    consortium = founded("ab", **MONTHLY)
    consortium.offline.add("b")
    for _ in range(60):
        consortium.agents["a"].edition += 1
        consortium.run(DAY)
    assert consortium.trainings["a"] == 3


def test_update_that_the_gate_holds_back_ends():
    consortium = founded(gate={})
    consortium.send_new_data("a")
    consortium.run(timedelta(hours=6))
    state = consortium.aggregator.state
    assert (consortium.served, state.update.stage) == (None, Stage.ENDED)
    assert consortium.editions_in(state.version_to_evaluate, 1)["a"] == 2


def test_former_base_model_is_no_fallback():
    consortium = founded("ab")
    consortium.move()
    consortium.send_new_data("c")
    consortium.run()
    consortium.withdraw("c")
    assert consortium.served is None


def test_declined_generation_is_named_and_asked_for_again():
    consortium = founded("ab", generations={"most": 4})
    assert status(consortium).endswith(
        "to train generation 4: a (training.max_generation), b (training.max_generation)"
    )
    assert consortium.aggregator.state.update.stage is Stage.ENDED
    for agent in consortium.agents.values():
        agent.settings = agent_settings(training={"max_generation": 4})
    consortium.run()
    assert consortium.served.spec.generation == 4


def test_no_update_waits_for_an_agent_that_declines():
    consortium = founded()
    consortium.agents["c"].settings = agent_settings(evaluation={"enabled": False})
    consortium.send_new_data("a")
    consortium.run(timedelta(hours=3))
    assert consortium.editions_in(consortium.served, 1)["a"] == 2
    assert f"declined to evaluate {consortium.served.name}: c (evaluation.enabled)" in status(consortium)


def test_condition_names_a_hospital_that_stays_away_for_eight_updates():
    consortium = founded()
    consortium.offline.add("c")
    reasons = []
    for _ in range(8):
        consortium.send_new_data("a")
        consortium.run()
        condition = with_policy_status(consortium.aggregator.state, consortium.aggregator.now).condition("Company")
        reasons.append(condition.reason)
    assert reasons == [*7 * ["Kept"], "Estimable"]
    assert "replaced: c (" in condition.message
    assert "c" in consortium.served.hospitals
