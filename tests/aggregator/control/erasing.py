"""What it costs a consortium if a hospital erases a patient by replacement: the real planner, on a virtual clock.

`python -m tests.aggregator.control.erasing 3 5 8 20` prints a row for each size, schedule and scenario.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise, product
from typing import NamedTuple
from unittest.mock import patch

from aggregator.control.planning.erasures import needed_vectors
from aggregator.control.planning.slot_table import SlotTable
from aggregator.resources.vector import DataVector
from aggregator.resources.version import Phase, newest_ready
from datavector.apps.simulation.consortium import RunningTraining, VirtualAgent
from tests.aggregator.control.consortium import Consortium
from tests.aggregator.control.erasure_cost import SCHEDULES
from tests.aggregator.control.year import DAY

WITHIN = 28 * DAY


@dataclass
class Request:
    """A request of `patient erase`. `is_forced` means that the deadline ended it, while its vectors were needed.

    `has_revoked_served` means that they were even in the served model.
    """

    hospital: str
    listed: list[DataVector]
    deadline: datetime
    withdrawn_at: datetime | None = None
    is_forced: bool = False
    has_revoked_served: bool = False


class ErasingConsortium(Consortium):
    """Agents follow the served release, as those with a personalised model do, and replace before they withdraw.

    Attributes:
        lost_models: The hospitals whose release an erasure has revoked before they had moved on.
    """

    def __init__(self, *arguments, **spec) -> None:
        super().__init__(*arguments, **spec)
        self.requests: list[Request] = []
        self.lost_models: set[str] = set()
        self._replacing: set[str] = set()

    def erase(self, hospital: str, within: timedelta = WITHIN) -> Request:
        """Record a request. A running agent starts on it at once, and another at its next run."""
        aggregator = self.aggregator
        listed = [vector for vector in aggregator.registry.vectors() if vector.spec.hospital == hospital]
        aggregator.open_marks[hospital] = max(vector.spec.sequence for vector in listed)
        self.requests.append(Request(hospital, listed, aggregator.now + within))
        self._replacing.add(hospital)
        agent = self.agents[hospital]
        agent.edition += 1
        agent.training = None
        if agent.period is None:
            agent.starts_at = aggregator.now
        return self.requests[-1]

    def _start(self, agent: VirtualAgent, due_at: datetime) -> None:
        """Train a replacement even if new images are to wait."""
        super()._start(agent, due_at)
        if agent.name in self._replacing and not agent.training:
            agent.trained = (self.aggregator.base.digest, agent.edition)
            self._begin_training(agent, RunningTraining(self.aggregator.now + agent.training_time))
        self._replacing.discard(agent.name)

    def _poll(self, agent: VirtualAgent) -> None:
        super()._poll(agent)
        served = self.served
        if served and agent.held != [served.name] and not agent.training:
            agent.held = [served.name]
            super()._poll(agent)
        for request in self.requests:
            if request.hospital == agent.name and not request.withdrawn_at:
                self._withdraw_if_due(request, agent)

    def _withdraw_if_due(self, request: Request, agent: VirtualAgent) -> None:
        aggregator = self.aggregator
        state = aggregator.state
        needed = {
            sha256
            for _, sha256 in needed_vectors(agent.name, self.policy, state.versions, state.agents, aggregator.now)
        }
        is_needed = any(vector.blob_key[1] in needed for vector in request.listed)
        margin = agent.period + DAY if agent.period else timedelta()  # as with `--once`
        if is_needed and aggregator.now + margin <= request.deadline:
            return
        request.withdrawn_at, request.is_forced = aggregator.now, is_needed
        served = self.served
        request.has_revoked_served = bool(served) and any(
            vector.name in served.vector_names for vector in request.listed
        )
        for vector in request.listed:
            aggregator.registry.withdraw(vector)
        if all(other.withdrawn_at for other in self.requests if other.hospital == agent.name):
            del aggregator.open_marks[agent.name]
        aggregator.reconcile()
        for other in self.agents.values():
            if any(aggregator.versions[name].status.phase is Phase.REVOKED for name in other.held):
                self.lost_models.add(other.name)


class Cost(NamedTuple):
    """Days count from the first request.

    Attributes:
        without_final: Days with no served model, or with a provisional head.
        interim: Days on which a new model was served for which some hospital had not retrained, unless it is absent.
        replaced_on: When a model without any listed vector was first served.
        erased_on: The last withdrawal.
        forced: Whether a deadline revoked a served model.
        trainings: The most of any hospital.
        lost_models: Hospitals whose personalised model ended before they had the next, apart from absent ones.
    """

    without_final: float
    interim: float
    replaced_on: float | None
    erased_on: float
    forced: bool
    trainings: int
    lost_models: int


def scheduled(size: int, schedule: str, **spec: object) -> ErasingConsortium:
    """Return a consortium with a final model, whose agents connect in turn from now on. `h0` is first."""
    period, spread = SCHEDULES[schedule]
    minutes = {f"h{number}": 30 + 30 * (number % 4) for number in range(size)}
    consortium = ErasingConsortium(minutes, **spec)
    consortium.send_new_data(*minutes)
    consortium.run(2 * DAY)
    for number, agent in enumerate(consortium.agents.values()):
        agent.period = period
        agent.starts_at = consortium.aggregator.now + spread * number / size
        agent.is_running = False
    return consortium


def patient_policy(size: int, schedule: str) -> dict[str, object]:
    """Every hospital is expected, and `waitSeconds` is a day above the time between two connections."""
    wait = SCHEDULES[schedule][0] + DAY
    return {
        "expectedMembers": [f"h{number}" for number in range(size)],
        "generations": {"waitSeconds": wait.total_seconds()},
    }


def measure(consortium: ErasingConsortium, *hospitals: str, during: Callable[[], None] = lambda: None) -> Cost:
    """Erase a patient at each of these hospitals now, and let five weeks pass. `during` is called every six hours."""
    aggregator = consortium.aggregator
    began_at = aggregator.now
    aggregator.timeline[:] = [(began_at, *aggregator.timeline[-1][1:])]
    for agent in consortium.agents.values():
        agent.trainings = 0
    requests = [consortium.erase(hospital) for hospital in hospitals]
    for _ in range(35 * 4):
        consortium.run(DAY / 4)
        during()

    def days(time: timedelta) -> float:
        return round(time / DAY, 1)

    changes = [(time, served) for time, served, _ in aggregator.timeline]
    spans = [(served, end - start) for (start, served), (end, _) in pairwise([*changes, (aggregator.now, None)])]
    lacking = (span for served, span in spans if not (served and served.has_final_head))
    online = consortium.members - consortium.offline
    new_models = ((served, span) for served, span in spans[1:] if served)
    interim = (
        span for served, span in new_models if not (served.spec.generation and served.latest_contributors >= online)
    )
    listed = {vector.name for request in requests for vector in request.listed}
    replaced_at = next((time for time, served in changes if served and not served.vector_names & listed), None)
    erased_at = max(request.withdrawn_at for request in requests)
    return Cost(
        days(sum(lacking, timedelta())),
        days(sum(interim, timedelta())),
        replaced_at and days(replaced_at - began_at),
        days(erased_at - began_at),
        any(request.has_revoked_served for request in requests),
        max(consortium.trainings.values()),
        len(consortium.lost_models - consortium.offline),
    )


def one_request(size: int, schedule: str) -> Cost:
    return measure(scheduled(size, schedule, **patient_policy(size, schedule)), "h0")


def without_slot_rule(size: int, schedule: str) -> Cost:
    with patch.object(SlotTable, "listed_versions", frozenset()):
        return one_request(size, schedule)


def default_policy(size: int, schedule: str) -> Cost:
    return measure(scheduled(size, schedule), "h0")


def one_absent(size: int, schedule: str) -> Cost:
    consortium = scheduled(size, schedule, **patient_policy(size, schedule))
    consortium.offline.add(f"h{size - 1}")
    return measure(consortium, "h0")


def manual_gate(size: int, schedule: str) -> Cost:
    """A person approves a final model within six hours, once two hospitals have evaluated it."""
    consortium = scheduled(size, schedule, **patient_policy(size, schedule))
    consortium.edit_policy(gate={})

    def approve() -> None:
        state = consortium.aggregator.state
        newest = newest_ready(state.versions)
        if newest and newest.has_final_head and len(state.evaluators.get(newest.name, ())) >= 2:
            consortium.edit_policy(gate={"approved": newest.name})

    return measure(consortium, "h0", during=approve)


def two_requests(size: int, schedule: str) -> Cost:
    """The second is at the hospital that connects last, and so misses the update that the first begins."""
    return measure(scheduled(size, schedule, **patient_policy(size, schedule)), "h0", f"h{size - 1}")


def during_update(size: int, schedule: str) -> Cost:
    """Two other hospitals had new images two periods ago, and their update has yet to end."""
    consortium = scheduled(size, schedule, **patient_policy(size, schedule))
    for name in ("h1", "h2"):
        consortium.agents[name].edition += 1
    consortium.run(2 * SCHEDULES[schedule][0] - timedelta(minutes=1))
    assert consortium.aggregator.state.update.outcome is None
    return measure(consortium, "h0")


SCENARIOS = (one_request, without_slot_rule, default_policy, one_absent, manual_gate, two_requests, during_update)

if __name__ == "__main__":
    print("", "scenario", "hospitals", "schedule", *Cost._fields, "", sep=" | ")
    for scenario, hospitals, name in product(SCENARIOS, map(int, sys.argv[1:]), SCHEDULES):
        print("", scenario.__name__, hospitals, name, *scenario(hospitals, name), "", sep=" | ", flush=True)
