"""What an update costs, and how long it takes: `python -m tests.histories.timing 4 8 20` prints a table.

Trainings take 30, 60, 90 or 120 minutes, and merges no time. Agents start at even intervals. But for the case
"defaults", the policy lists the hospitals in `expectedMembers`, and `waitSeconds` is a day above the time between two
connections. "absent" lists one more, which never comes. "joiner" and "withdrawal" happen to a finished model.
"""

import io
import logging
import sys
from contextlib import redirect_stdout
from datetime import timedelta
from itertools import product
from typing import NamedTuple

from datavector_trials.simulation.consortium import BEGINNING
from datavector_trials.simulation.virtual_agent import Work
from tests.histories.consortium import DAY, HOUR, MINUTE, WEEK, Consortium, open_consortium

STARTS = {"together": 2 * HOUR, "over a week": WEEK}
SCHEDULES = {"always on": None, "nightly": DAY, "weekly": WEEK}


class Cost(NamedTuple):
    """Days count until the last model is served, and until its update ends. The work is the busiest hospital's."""

    served_day: float
    ended_day: float
    merges: int
    trainings: int
    evaluations: int
    connections: int


def measure(size: int, start: str, schedule: str, *cases: str) -> list[Cost]:
    """Return the cost of each case. "joiner" or "withdrawal" follows a first model, whose case may come before it."""
    period = SCHEDULES[schedule]
    hospitals = [f"h{number:02}" for number in range(size)]
    wait = {"waitSeconds": ((period or timedelta()) + DAY).total_seconds()}
    members = [*hospitals, *["absent"] * ("absent" in cases)]
    with open_consortium(
        **{} if "defaults" in cases else {"expectedMembers": members, "generations": wait}
    ) as consortium:
        for number, name in enumerate(hospitals):
            trains = 30 * MINUTE * (1 + number % 4)
            consortium.start(
                name, every=period, trains=trains, after=STARTS[start] * number / size, data={"watch": False}
            )
        costs = [_finish(consortium, hospitals, at_least=STARTS[start])]
        if cases[-1] in ("joiner", "withdrawal"):
            consortium.run(WEEK - (consortium.now - BEGINNING) % WEEK)
            if cases[-1] == "joiner":
                hospitals.append("late")
                consortium.edit_policy(expectedMembers=hospitals)
                consortium.start("late", every=period, data={"watch": False})
            else:
                consortium.withdraw(hospitals.pop(0))
            costs.append(_finish(consortium, hospitals, at_least=HOUR))
    return costs[-len(cases) :]


def _finish(consortium: Consortium, hospitals: list[str], at_least: timedelta) -> Cost:
    began_at, earlier_merges = consortium.now, len(consortium.versions)
    for agent in consortium.agents.values():
        agent.work = Work()
    consortium.run(at_least)
    consortium.finish_updates()
    assert {training.hospital for training in consortium.trainings_in(consortium.served)} == set(hospitals)
    served_at, _ = consortium.timeline[-1]
    days = (round((time - began_at) / DAY, 3) for time in (served_at, consortium.policy.status.update.step_started_at))
    work = (consortium.trainings, consortium.evaluations, consortium.connections)
    return Cost(*days, len(consortium.versions) - earlier_merges, *(max(counts.values()) for counts in work))


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # an agent that has withdrawn says so at every run
    runs = (("expected", "joiner"), ("defaults",), ("absent",), ("withdrawal",))
    for *setting, cases in product(map(int, sys.argv[1:]), STARTS, SCHEDULES, runs):
        with redirect_stdout(io.StringIO()):
            costs = measure(*setting, *cases)
        for case, cost in zip(cases, costs, strict=True):
            print("", *setting, case, *cost, "", sep=" | ", flush=True)
