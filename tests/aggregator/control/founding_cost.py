"""What the first model costs if its founders start over a week: the real planner, on a virtual clock.

`python -m tests.aggregator.control.founding_cost 4 8 20` prints the table of
bench/README.md#founders-that-start-over-a-week.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from itertools import product
from statistics import median
from typing import NamedTuple

from tests.aggregator.control.consortium import Consortium
from tests.aggregator.control.year import DAY, WEEK
from tests.aggregator.samples import START

# Whom `expectedMembers` lists besides the founders; None for a policy without that list.
ABSENTEES = {"None": None, "All": (), "All, and one that never comes": ("absent",)}

# The table's further rows, in which `expectedMembers` lists all founders: whom it lists besides, and what happens.
EVENTS = {
    "A pilot upload": ((), {"pilot": 2 * WEEK}),
    "One correction": (("absent",), {"corrections": 1}),
    "Two corrections": (("absent",), {"corrections": 2}),
}


class Cost(NamedTuple):
    """Medians and maxima are over the hospitals. Days count from the start of the first agent."""

    median_trainings: float
    most_trainings: int
    total_trainings: int
    most_downloads: int
    first_model_day: float
    last_model_day: float


def start_over_a_week(
    size: int, absentees: tuple[str, ...] | None, pilot: timedelta = timedelta(), corrections: int = 0
) -> Consortium:
    """The founders start at even intervals, stay online, and train for 30 to 120 minutes.

    Args:
        pilot: How much earlier the first founder starts.
        corrections: How many founders restart with corrected data, a day after the last founder has started.
    """
    minutes = {f"h{number:02}": 30 + 30 * (number % 4) for number in range(size)}
    consortium = Consortium(minutes, expectedMembers=None if absentees is None else [*minutes, *absentees])
    first, *others = minutes
    consortium.send_new_data(first)
    consortium.run(pilot)
    for hospital in others:
        consortium.run(WEEK / (size - 1))
        consortium.send_new_data(hospital)
    if corrections:
        consortium.run(DAY)
        consortium.send_new_data(*[*minutes][:corrections])
    consortium.run()
    assert consortium.served.has_final_head
    assert set(consortium.served.latest_contributors) == set(minutes)
    return consortium


def measure(consortium: Consortium) -> Cost:
    trainings = consortium.trainings.values()
    downloads = max(len(agent.downloads) for agent in consortium.agents.values())
    days = [round((time - START) / DAY, 1) for time, _, _ in consortium.aggregator.timeline]
    return Cost(median(trainings), max(trainings), sum(trainings), downloads, days[0], days[-1])


if __name__ == "__main__":
    for hospitals, listed in product(map(int, sys.argv[1:]), ABSENTEES):
        cost = measure(start_over_a_week(hospitals, ABSENTEES[listed]))
        print("", hospitals, listed, *(f"{figure:g}" for figure in cost), "", sep=" | ", flush=True)
    for hospitals, event in product(map(int, sys.argv[1:]), EVENTS):
        absentees, options = EVENTS[event]
        cost = measure(start_over_a_week(hospitals, absentees, **options))
        print("", hospitals, event, *(f"{figure:g}" for figure in cost), "", sep=" | ", flush=True)
