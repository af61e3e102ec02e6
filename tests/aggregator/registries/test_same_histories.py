"""Random histories with restores serve the same hospitals as in memory. HISTORIES=100 runs more of them."""

import os
import random

import pytest

from aggregator.resources.version import Phase
from tests.aggregator.registries.backends import KUBERNETES, MemoryBackend
from tests.aggregator.store.scripted_aggregator import HOSPITALS, Aggregator, Loss

EVENTS = (*("upload", "retrain", "finish") * 3, "evaluate", "withdraw", "deny", "fail", "retry", "crash", "back up")
EVENTS += ("erase", "erase", "contact")


def play(aggregator: Aggregator, event: str, rng: random.Random) -> None:
    hospitals = rng.sample([*HOSPITALS, "newcomer"], rng.randint(1, 4))
    match event:
        case "upload" | "retrain":
            for hospital in hospitals:
                aggregator.upload(hospital, retrained=event == "retrain")
        case "evaluate":
            for hospital in hospitals:
                aggregator.evaluate(hospital)
        case "finish":
            aggregator.settle()
        case "withdraw":
            aggregator.withdraw(hospitals[0])
        case "erase":
            aggregator.request_erasure(hospitals[0])
        case "contact":
            for hospital in hospitals:
                aggregator.contact(hospital)
        case "deny":
            aggregator.withdraw_on_behalf(hospitals[0])
        case "fail":
            aggregator.fail_merge()
        case "retry":
            for version in aggregator.registry.versions():
                if version.status.phase is Phase.FAILED:
                    aggregator.backend.retry(version)
        case "crash":
            aggregator.upload(hospitals[0])
            aggregator.crash(after_actions=rng.randint(1, 4))
        case "back up":
            aggregator.back_up()
        case "restore":
            lost = rng.choice(["volume", "volume", "contents", "cluster"])
            aggregator.lose_and_restore(Loss(lost, backups_ago=rng.randint(0, 1)))
    aggregator.reconcile()


def served_members(start_aggregator, backend, seed):
    """Play a history, and return each event with the hospitals in the model that is served after it."""
    rng = random.Random(seed)
    trigger = {"quietPeriodSeconds": 0, "minIntervalSeconds": 0, "together": rng.randint(1, 2)}
    aggregator = start_aggregator(backend, *HOSPITALS, trigger=trigger, generations={"most": rng.randint(0, 1)})
    events = ["finish", *rng.choices(EVENTS, k=2), "back up", *rng.choices(EVENTS, k=5), "finish", "restore"]
    events += [*rng.choices([*EVENTS, "restore"], k=3), "upload", "finish"]
    timeline = []
    for event in events:
        play(aggregator, event, rng)
        timeline.append((event, aggregator.served and aggregator.served.hospitals))
    aggregator.check_settled()
    return timeline


@pytest.mark.usefixtures("no_refused_writes")
@pytest.mark.parametrize("backend", ["sqlite", KUBERNETES], indirect=True)
@pytest.mark.parametrize("seed", range(int(os.environ.get("HISTORIES", "3"))))
def test_history_serves_the_same_members_as_in_memory(start_aggregator, backend, seed):
    assert served_members(start_aggregator, backend, seed) == served_members(start_aggregator, MemoryBackend(), seed)
