"""Agents on a virtual clock, which the receiver's own code tells what to do.

`simulate --schedule` adds real trainings and merges to it, and the planner's tests add none.

Tests: tests/aggregator/control/planning/test_timing.py, tests/aggregator/control/planning/test_updates.py.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import NamedTuple

from agent.settings import AgentSettings
from agent.training.image_watch import ImageWatch
from agent.training.limits import describe_limits
from aggregator.control.planning.trainings import TrainingRequest
from aggregator.receiver.polls import answer_poll, next_update, status_after_evaluation, version_to_offer
from aggregator.receiver.training_requests import ONLINE_PERIOD, RESPONSE_TIMEOUT, to_message
from aggregator.resources.version import ModelVersion
from datavector.apps.simulation.memory_aggregator import MemoryAggregator
from datavector.wire.causes import Cause
from datavector.wire.names import PollRequest
from datavector.wire.poll_reply import RetrainingRequest
from datavector.wire.v1.exchange_pb2 import NextUpdate, VectorInfo

DAY = timedelta(days=1)
POLL_INTERVAL = timedelta(minutes=1)
# After the last activity, a poll gets another answer only once a timeout or a daily limit has passed.
IDLE_POLLS = tuple(POLL_INTERVAL + timeout for timeout in (timedelta(), ONLINE_PERIOD, RESPONSE_TIMEOUT, DAY))
MAX_STEPS = 100_000


class RunningTraining(NamedTuple):
    """A running training. Without a request it is of new images; otherwise `name` gives its seed."""

    ends_at: datetime
    request: TrainingRequest | None = None
    name: str = ""


@dataclass
class VirtualAgent:
    """A hospital's agent.

    Attributes:
        starts_at: when it is started next.
        period: between two runs with `--once`; None if it keeps running.
        knows_updates: False for an agent before 0.17, and for offline bundles.
        edition: a number that grows whenever the hospital's images change.
        trained: the base model and the edition of its last first vector.
        downloads, evaluated, held: names of versions.
    """

    name: str
    settings: AgentSettings
    training_time: timedelta
    starts_at: datetime | None = None
    period: timedelta | None = None
    knows_updates: bool = True
    edition: int = 0
    trained: tuple[str, int] = ("", 0)
    is_running: bool = False
    training: RunningTraining | None = None
    obstacle: str = ""
    watch: ImageWatch = field(default_factory=lambda: ImageWatch(is_enabled=False, update=NextUpdate(), read_at=0))
    trainings: int = 0
    connections: int = 0
    downloads: list[str] = field(default_factory=list)
    evaluated: set[str] = field(default_factory=set)
    held: list[str] = field(default_factory=list)
    evaluated_at: list[datetime] = field(default_factory=list)
    retrained_at: list[datetime] = field(default_factory=list)


class VirtualConsortium(ABC):
    """Runs agents against an aggregator. Subclasses supply what the agents upload.

    Attributes:
        offline: the hospitals that cannot reach the aggregator for now.
    """

    def __init__(self, aggregator: MemoryAggregator, agents: Iterable[VirtualAgent]) -> None:
        self.aggregator = aggregator
        self.agents = {agent.name: agent for agent in agents}
        self.offline: set[str] = set()
        self._active_at = aggregator.now

    @abstractmethod
    def upload(self, agent: VirtualAgent, training: RunningTraining) -> None:
        """Hand the result of a training to the aggregator."""

    @abstractmethod
    def evaluate(self, agent: VirtualAgent, version: ModelVersion, *, with_statistics: bool) -> None:
        """Hand an agent's report on a version to the aggregator."""

    @abstractmethod
    def accepts(self, agent: VirtualAgent, version: ModelVersion) -> bool:
        """Apply the agent's limit on a version's distance from the base model."""

    def run(self, duration: timedelta | None = None) -> None:
        """Let time pass; by default until nothing happens any more."""
        aggregator = self.aggregator
        end = None if duration is None else aggregator.now + duration
        self._active_at = aggregator.now
        for _ in range(MAX_STEPS):
            next_at = self._step()
            if next_at is None or (end and next_at > end):
                aggregator.now = max(end or aggregator.now, aggregator.now)
                return
            aggregator.now = max(next_at, aggregator.now)
        raise RuntimeError("the consortium never comes to rest")

    def _step(self) -> datetime | None:
        """Do what is due now, and return when more is due."""
        aggregator = self.aggregator
        online = [agent for name, agent in self.agents.items() if name not in self.offline]
        before = aggregator.state
        aggregator.reconcile()
        for agent in online:
            if agent.starts_at and agent.starts_at <= aggregator.now:
                self._start(agent, agent.starts_at)
        # This stands for all polls since the last step. Those would have shown the receiver who is online, so that it
        # asks the least trained for a top-up. After a jump of the clock, it asks the first that polls.
        self._poll_idle(sorted(online, key=lambda agent: agent.trainings))
        finished = [agent for agent in online if agent.training and agent.training.ends_at <= aggregator.now]
        for agent in finished:
            self._finish_training(agent)
        if finished:
            aggregator.reconcile()
            self._poll_idle(online)
        times = [aggregator.reconcile(), *(agent.starts_at for agent in online)]
        if aggregator.state is not before:
            self._active_at = aggregator.now
        times += [agent.training.ends_at for agent in online if agent.training]
        if any(agent.is_running and not agent.training for agent in online):
            times += [self._active_at + idle for idle in IDLE_POLLS if self._active_at + idle > aggregator.now]
        return min(filter(None, times), default=None)

    def _start(self, agent: VirtualAgent, due_at: datetime) -> None:
        """Read the images, and train on them if they are new and need not wait."""
        aggregator = self.aggregator
        state = aggregator.state
        assert state.base  # noqa: S101  a simulation always has one
        now = aggregator.now
        agent.starts_at = now + agent.period - (now - due_at) % agent.period if agent.period else None
        agent.is_running = True
        update = next_update(agent.name, state, now) if agent.knows_updates else NextUpdate()
        current = (state.base.digest, agent.edition)
        if agent.trained != current and not update.new_images_wait:
            agent.trained = current
            agent.connections += 1
            self._begin_training(agent, RunningTraining(now + agent.training_time))
        watches = agent.settings.data is not None and agent.settings.data.watch
        agent.watch = ImageWatch(watches, update, now.timestamp(), has_waiting_images=agent.trained != current)

    def _poll_idle(self, agents: Iterable[VirtualAgent]) -> None:
        for agent in agents:
            if agent.is_running and not agent.training:
                self._poll(agent)
                agent.is_running = agent.period is None

    def _poll(self, agent: VirtualAgent) -> None:
        """Look for new images if that is due, evaluate a new release, and begin the training that is asked for."""
        aggregator = self.aggregator
        state = aggregator.state
        now = aggregator.now
        request = PollRequest(held=agent.held, only_looks=not agent.settings.accepts_retraining)
        if agent.knows_updates:
            limits = describe_limits(agent.settings, "", VectorInfo(), agent.obstacle)
            request.MergeFrom(PollRequest(limits=limits, images_read_for=agent.watch.read_for))
            agent.watch.observe(next_update(agent.name, state, now))
        answer = answer_poll(agent.name, request, state, aggregator.coordinator, now)
        aggregator.save_agent(agent.name, answer.status)
        has_moved = state.base is not None and state.base.digest != agent.trained[0]
        if has_moved or (agent.period is None and agent.watch.is_due(now.timestamp())):
            self._start(agent, now)
            if agent.training:
                return
        version = version_to_offer(state, lambda version: version.name not in agent.evaluated)
        downloads = self._evaluate(agent, version) if version else set()
        if (training := answer.training) and self._may_train(agent, training):
            name = RetrainingRequest.from_message(to_message(training, agent.name, state)).name
            self._begin_training(agent, RunningTraining(now + agent.training_time, training, name))
            downloads |= {training.start_version.name} if training.start_version else set()
        if downloads or agent.training:
            agent.connections += 1
            agent.downloads += sorted(downloads)
            self._active_at = now

    def _evaluate(self, agent: VirtualAgent, version: ModelVersion) -> set[str]:
        """Evaluate a version if the agent's limits allow it, and return the versions that it has downloaded."""
        limits = agent.settings.evaluation
        is_trained_base = version.spec.base_model_ref == agent.trained[0]
        if not (limits.enabled and is_trained_base and self._count_today(agent.evaluated_at) < limits.max_per_day):
            return set()
        state = self.aggregator.state
        is_newest = version is state.version_to_evaluate
        agent.evaluated.add(version.name)
        if is_accepted := self.accepts(agent, version):
            agent.evaluated_at.append(self.aggregator.now)
            is_awaited = agent.name in set(version.hospitals).difference(
                state.feature_statistics.get(version.spec.backbone_id, ())
            )
            self.evaluate(agent, version, with_statistics=is_newest and is_awaited)
        if is_newest:
            status = status_after_evaluation(
                state.agents[agent.name], version.name, "" if is_accepted else Cause.TOO_FAR
            )
            self.aggregator.save_agent(agent.name, status)
        return {version.name}

    def _may_train(self, agent: VirtualAgent, request: TrainingRequest) -> bool:
        limits = agent.settings.training
        if request.generation > limits.max_generation:
            return False
        if self._count_today(agent.retrained_at) >= limits.max_retrains_per_day:
            return False
        agent.obstacle = (
            Cause.TOO_FAR if request.start_version and not self.accepts(agent, request.start_version) else ""
        )
        return not agent.obstacle

    def _count_today(self, times: Iterable[datetime]) -> int:
        since = self.aggregator.now - DAY
        return sum(time > since for time in times)

    def _begin_training(self, agent: VirtualAgent, training: RunningTraining) -> None:
        agent.training = training
        agent.trainings += 1

    def _finish_training(self, agent: VirtualAgent) -> None:
        training, agent.training = agent.training, None
        assert training  # noqa: S101  it has just ended
        if training.request:
            agent.retrained_at.append(self.aggregator.now)
        self.upload(agent, training)
