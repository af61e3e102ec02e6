"""The cost of a year in which every hospital adds images weekly: `python -m tests.aggregator.control.year 2 4 20`."""

from __future__ import annotations

import sys
from datetime import timedelta
from itertools import product
from typing import NamedTuple

from tests.aggregator.control.consortium import Consortium, agent_settings

DAY = timedelta(days=1)
WEEK = 7 * DAY
FILE_GIGABYTES = 0.085  # a vector or the weights of DINOv2-small
MONTHLY = {"trigger": {"minIntervalSeconds": 30 * 86400}, "generations": {"waitSeconds": 8 * 86400}}
FOUNDING_WEEKS = 6


class Year(NamedTuple):
    """Apart from `models`, each figure is the highest of any hospital."""

    models: int
    age_days: int
    trainings: int
    uploaded_gigabytes: float
    downloaded_gigabytes: float


def run_year(size: int, period: timedelta | None, spec: dict) -> Year:
    """Hospitals get their images, and weekly agents connect, on different days. The year begins with a final model."""
    minutes = {f"h{number:02}": 30 + 30 * (number % 4) for number in range(size)}
    consortium = Consortium(minutes, retentionDays=1, **spec)  # the records of erased vectors only slow the planner
    aggregator = consortium.aggregator
    agents = [*consortium.agents.values()]
    consortium.send_new_data(*consortium.agents)
    for number, agent in enumerate(agents):
        agent.settings = agent_settings(data={"path": ".", "watch": True})
        agent.period = period
        agent.starts_at += WEEK * number / size if period else timedelta()
    consortium.run(FOUNDING_WEEKS * WEEK)
    aggregator.timeline[:-1] = []
    for agent in agents:
        agent.trainings, agent.downloads = 0, []
    added_on = {(agent.name, 1): 0 for agent in agents}
    age = 0
    for day in range(365):
        for agent in agents[day % 7 :: 7]:
            agent.edition += 1
            added_on[agent.name, agent.edition] = day
        consortium.run(DAY)
        age = max(age, *(day + 1 - added_on[data] for data in consortium.editions_in(consortium.served).items()))
    trainings = max(agent.trainings for agent in agents)
    downloads = max(len(agent.downloads) for agent in agents)
    gigabytes = (round(files * FILE_GIGABYTES, 1) for files in (trainings, downloads))
    return Year(len(aggregator.timeline) - 1, age, trainings, *gigabytes)


if __name__ == "__main__":
    for hospitals, interval, policy in product(map(int, sys.argv[1:]), (None, WEEK), (MONTHLY, {})):
        cells = (hospitals, "Weekly" if interval else "Always on", "30 days" if policy else "None")
        print("", *cells, *run_year(hospitals, interval, policy), "", sep=" | ", flush=True)
