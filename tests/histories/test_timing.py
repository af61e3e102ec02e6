"""What an update costs each hospital, and when its last model comes, against the times of 0.22.0."""

import pytest

from tests.histories.timing import CASES, SCHEDULES, STARTS, measure

# The days until 0.22.0 served its last model, for each of CASES, with its planner in the same scenarios.
DAYS_OF_0_22 = {
    (4, "together", "always on"): (0.231, 1.315, 1.106, 0.126, 0.292),
    (4, "together", "nightly"): (3.0, 3.0, 4.042, 3.0, 4.021),
    (4, "together", "weekly"): (21.0, 21.0, 28.0, 21.0, 28.021),
    (4, "over a week", "always on"): (5.481, 5.481, 6.481, 0.106, 0.167),
    (4, "over a week", "nightly"): (7.5, 7.75, 7.75, 2.5, 3.5),
    (4, "over a week", "weekly"): (21.0, 21.0, 22.75, 17.5, 19.25),
    (8, "together", "always on"): (0.242, 1.245, 1.106, 0.168, 0.106),
    (8, "together", "nightly"): (3.0, 3.0, 4.062, 3.0, 3.01),
    (8, "together", "weekly"): (21.0, 21.0, 28.0, 21.0, 21.01),
    (8, "over a week", "always on"): (6.293, 6.314, 6.397, 0.19, 0.106),
    (8, "over a week", "nightly"): (8.375, 8.375, 10.375, 2.125, 2.5),
    (8, "over a week", "weekly"): (21.0, 21.0, 22.75, 15.75, 16.625),
    (20, "together", "always on"): (0.248, 1.329, 1.247, 0.168, 0.085),
    (20, "together", "nightly"): (3.0, 3.025, 5.0, 3.0, 3.004),
    (20, "together", "weekly"): (21.0, 21.025, 28.025, 21.0, 21.004),
    (20, "over a week", "always on"): (6.969, 6.944, 7.901, 0.106, 0.294),
    (20, "over a week", "nightly"): (8.8, 8.8, 10.8, 2.15, 2.6),
    (20, "over a week", "weekly"): (21.0, 21.0, 22.05, 14.7, 15.05),
}


def days_of_0_22(size: int, start: str, schedule: str, case: str) -> float:
    return DAYS_OF_0_22[size, start, schedule][CASES.index(case)]


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("size", [4, 8, pytest.param(20, marks=pytest.mark.slow)])
def test_first_model_takes_two_merges_two_trainings_one_evaluation_and_three_connections(size, start, schedule):
    (cost,) = measure(size, start, schedule, "expected")
    assert (cost.merges, cost.trainings, cost.evaluations, cost.connections) == (2, 2, 1, 3)
    assert cost.served_day <= days_of_0_22(size, start, schedule, "expected")
