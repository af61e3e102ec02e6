"""What an erasure with a deadline of 28 days costs: `python -m tests.histories.erasure_timing 3 8` prints a table.

All hospitals are in `expectedMembers`, and `waitSeconds` is a day above the time between two connections. They connect
at even intervals, and the first asks just after its connection. Another one asks ten days later, or is absent.
The patient was trained on, unless the case says "tested".
"""

import io
import sys
from contextlib import redirect_stdout
from itertools import pairwise, product
from typing import NamedTuple

from aggregator.store.scheduled_withdrawals import read_scheduled
from datavector.release.lineage import released_thresholds
from tests.histories.consortium import DAY, HOUR, WEEK, open_consortium

SCHEDULES = {"nightly": DAY, "weekly": WEEK}
CASES = ("one request", "two requests", "one absent", "tested, one absent")


class Cost(NamedTuple):
    """Days count from the first request. A model is a finished one that decides for each class.

    The trainings are the busiest hospital's.
    """

    withdrawn_day: float
    days_without_model: float
    trainings: int


def measure(size: int, schedule: str, case: str, **spec: object) -> Cost:
    period = SCHEDULES[schedule]
    hospitals = [f"h{number:02}" for number in range(size)]
    wait = {"waitSeconds": (period + DAY).total_seconds()}
    with open_consortium(**{"expectedMembers": hospitals, "generations": wait} | spec) as consortium:
        has_finished_model = []

        def observe() -> None:
            served = consortium.served
            is_finished = served and not served.status.is_interim
            thresholds = released_thresholds(consortium.store.release(served.name)) if is_finished else {}
            has_finished_model.append((consortium.now, sum(map(bool, thresholds.values())) == 2))

        first_connection = consortium.now
        for number, name in enumerate(hospitals):
            consortium.start(name, every=period, after=period * number / size, data={"watch": False})
        consortium.finish_updates()
        consortium.run(period - (consortium.now - first_connection) % period + HOUR)
        consortium.aggregator.after_round.append(observe)
        trainings = consortium.trainings
        asked_at = consortium.now
        consortium.erase(hospitals[0], split="test" if "tested" in case else "train")
        if case == "two requests":
            consortium.run(10 * DAY)
            consortium.erase(hospitals[1])
        elif "one absent" in case:
            consortium.stop(hospitals[1])
        consortium.finish_updates()
        consortium.run(DAY)
        observe()
        withdrawn_at = max(erasure.withdrawn_at for erasure in read_scheduled(consortium.store.root))
        gap = sum((end - start) / DAY for (start, has_model), (end, _) in pairwise(has_finished_model) if not has_model)
        most_trainings = max((consortium.trainings - trainings).values())
    return Cost(round((withdrawn_at - asked_at) / DAY, 1), round(gap, 1), most_trainings)


if __name__ == "__main__":
    for setting in product(map(int, sys.argv[1:]), SCHEDULES, CASES):
        with redirect_stdout(io.StringIO()):
            cost = measure(*setting)
        print("", *setting, *cost, "", sep=" | ", flush=True)
