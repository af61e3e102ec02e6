"""What it costs a consortium if one hospital withdraws and rejoins: the real planner, on a virtual clock.

`python -m tests.aggregator.control.erasure_cost 3 5 8` prints the table of bench/README.md.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from itertools import pairwise, product
from typing import NamedTuple

from tests.aggregator.control.consortium import Consortium
from tests.aggregator.control.year import DAY, WEEK

# The time between an agent's connections, and the time over which all agents' connections are spread.
SCHEDULES = {"Nightly": (DAY, timedelta(hours=8)), "Weekly": (WEEK, WEEK)}


class Cost(NamedTuple):
    """Counted from the withdrawal. `trainings` is the highest of the other hospitals."""

    days_without_model: float
    days_until_last_model: float
    trainings: int


def run_erasure(size: int, period: timedelta, spread: timedelta) -> Cost:
    """The hospital that connects first withdraws from a final model, and rejoins at once."""
    minutes = {f"h{number}": 30 + 30 * (number % 4) for number in range(size)}
    generations = {"waitSeconds": int((period + DAY).total_seconds())}
    consortium = Consortium(minutes, expectedMembers=[*minutes], generations=generations)
    aggregator = consortium.aggregator
    consortium.send_new_data(*minutes)
    consortium.run(2 * DAY)
    withdrawn_at = aggregator.now
    aggregator.timeline[:-1] = []
    consortium.withdraw("h0")
    consortium.send_new_data("h0")
    for number, agent in enumerate(consortium.agents.values()):
        agent.period = period
        agent.starts_at = withdrawn_at + spread * number / size
        agent.is_running = False
        agent.trainings = 0
    consortium.run(8 * period)
    assert consortium.served.has_final_head
    assert set(consortium.served.hospitals) == set(minutes)
    gaps = (end - start for (start, served, _), (end, _, _) in pairwise(aggregator.timeline) if not served)
    finished_at, _, _ = aggregator.timeline[-1]
    trainings = max(count for name, count in consortium.trainings.items() if name != "h0")
    return Cost(round(sum(gaps, timedelta()) / DAY, 1), round((finished_at - withdrawn_at) / DAY, 1), trainings)


if __name__ == "__main__":
    for hospitals, schedule in product(map(int, sys.argv[1:]), SCHEDULES):
        print("", hospitals, schedule, *run_erasure(hospitals, *SCHEDULES[schedule]), "", sep=" | ", flush=True)
