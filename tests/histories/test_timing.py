"""What an update costs each hospital, and when its last model comes."""

import pytest

from tests.histories.consortium import DAY
from tests.histories.timing import SCHEDULES, STARTS, measure

# The days until 0.22.0's planner served its last model, in the same scenarios.
DAYS_OF_0_22 = {
    (4, "together"): {"always on": 0.231, "nightly": 3.0, "weekly": 21.0},
    (4, "over a week"): {"always on": 5.481, "nightly": 7.5, "weekly": 21.0},
    (8, "together"): {"always on": 0.242, "nightly": 3.0, "weekly": 21.0},
    (8, "over a week"): {"always on": 6.293, "nightly": 8.375, "weekly": 21.0},
    (20, "together"): {"always on": 0.248, "nightly": 3.0, "weekly": 21.0},
    (20, "over a week"): {"always on": 6.969, "nightly": 8.8, "weekly": 21.0},
}


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("size", [pytest.param(4, marks=pytest.mark.core), 8, 20])
def test_first_model_takes_two_merges_two_trainings_one_evaluation_and_three_connections(size, start, schedule):
    (cost,) = measure(size, start, schedule, "expected")
    assert (cost.merges, cost.trainings, cost.evaluations, cost.connections) == (2, 2, 1, 3)
    assert cost.served_day <= DAYS_OF_0_22[size, start][schedule]


@pytest.mark.parametrize(
    ("case", "day", "work"),
    [
        ("defaults", 5, (4, 3, 2, 5)),  # the first two hospitals get a model, and the others join it
        ("absent", 11, (2, 2, 1, 3)),
        ("joiner", 3, (2, 2, 2, 4)),  # the joiner evaluates the served model too
        ("withdrawal", 1, (2, 2, 1, 3)),
    ],
)
def test_cost_for_four_nightly_hospitals_in_other_cases(case, day, work):
    (cost,) = measure(4, "together", "nightly", case)
    assert (int(cost.served_day), cost.merges, cost.trainings, cost.evaluations, cost.connections) == (day, *work)


def test_running_agents_send_new_images_once_the_interval_has_passed(new_consortium):
    consortium = new_consortium(expectedMembers=[*"ab"], trigger={"minIntervalSeconds": 30 * DAY.total_seconds()})
    consortium.start(*"ab")
    consortium.run(5 * DAY)
    consortium.add_images(*"ab")
    consortium.run(24 * DAY)
    assert (len(consortium.versions), consortium.trainings) == (2, {"a": 2, "b": 2})
    consortium.run(2 * DAY)
    assert (len(consortium.versions), consortium.trainings) == (4, {"a": 4, "b": 4})
