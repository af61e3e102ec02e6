"""Always-on agents that follow a schedule, against the aggregator's real planner on a virtual clock."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from aggregator.control.training_plan import TrainingRequest
from aggregator.receiver.training_requests import ONLINE_PERIOD, RetrainingCoordinator, to_message
from aggregator.resources.version import ModelVersion, newest_served
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE
from datavector.simulation.federation import Federation, Start
from datavector.simulation.options import RowKind
from datavector.simulation.results import HospitalCost, TimedRelease, Timeline
from datavector.simulation.schedule import Schedule, Timing, format_time
from datavector.simulation.virtual_aggregator import BEGINNING
from datavector.utils.console import print_line, progress
from datavector.wire.poll_reply import RetrainingRequest

POLL_INTERVAL = timedelta(minutes=1)


@dataclass
class _Agent:
    """A hospital's agent.

    Attributes:
        busy_until: when its training ends; None while it polls.
        request, start: of that training; None for the first.
        uploaded_at: the time of each upload.
        evaluated, refused: names of versions.
    """

    name: str
    timing: Timing
    busy_until: datetime | None
    request: TrainingRequest | None = None
    start: Start | None = None
    uploaded_at: list[datetime] = field(default_factory=list)
    evaluated: set[str] = field(default_factory=set)
    refused: set[str] = field(default_factory=set)
    connections: int = 1
    downloads: int = 0


class ScheduledRun:
    """One run of a schedule. Trainings and jobs keep their results, so that an interrupted run resumes."""

    def __init__(self, federation: Federation, schedule: Schedule) -> None:
        if schedule.expects_members:
            spec = federation.policy.spec.model_copy(update={"expected_members": tuple(federation.hospitals)})
            federation = replace(federation, policy=federation.policy.model_copy(update={"spec": spec}))
        self._federation = federation
        self._aggregator = federation.start_aggregator(f"schedule-{_digest(f'{schedule} {federation.policy.spec}')}")
        self._coordinator = RetrainingCoordinator()
        self._agents = [
            _Agent(name, timing, BEGINNING + timing.joins + timing.trains)
            for name, timing in schedule.timings.items()
            if name in federation.hospitals
        ]
        self._active_at = BEGINNING
        self._served: set[str] = set()

    def run(self) -> Timeline:
        """Let time pass until nothing happens any more, and evaluate every release."""
        aggregator = self._aggregator
        while True:
            for agent in self._agents:
                if agent.busy_until is None:
                    self._poll(agent)
                elif agent.busy_until <= aggregator.now:
                    self._finish_training(agent)
            due_at = aggregator.reconcile()
            if served := newest_served(aggregator.state.versions):
                self._served.add(served.name)
            if due_at or any(agent.busy_until and agent.request for agent in self._agents):
                self._active_at = aggregator.now
            aggregator.now += POLL_INTERVAL
            if aggregator.now > self._active_at + 2 * ONLINE_PERIOD:
                first_uploads = [agent.busy_until for agent in self._agents if agent.busy_until]
                if not first_uploads:
                    releases = [*map(self._evaluate, aggregator.releases)]
                    return Timeline(releases, [*map(self._cost, self._agents)], [*dict.fromkeys(aggregator.notes)])
                aggregator.now = max(aggregator.now, min(first_uploads) - POLL_INTERVAL)

    def _poll(self, agent: _Agent) -> None:
        """Evaluate a new release, and begin the training that the aggregator asks for."""
        settings = self._federation.settings
        aggregator = self._aggregator
        state = aggregator.state
        downloads = set()
        offered = (version for version in (state.version_to_evaluate, newest_served(state.versions)) if version)
        version = next((version for version in offered if version.name not in agent.evaluated), None)
        if version and settings.visits.enabled:
            agent.evaluated.add(version.name)
            downloads.add(version.name)
            lacks_statistics = agent.name in set(version.hospitals) - state.visits.get(version.spec.body, {}).keys()
            if version is state.version_to_evaluate and lacks_statistics and self._accepts(agent, version):
                self._federation.send_statistics(aggregator, agent.name, version)

        request = (
            self._coordinator.request_for(agent.name, state, aggregator.now) if settings.accepts_retraining else None
        )
        if request and self._may_train(agent, request):
            weights = None
            if request.start_version:
                weights = aggregator.store.weights(request.start_version.name)
                downloads.add(request.start_version.name)
            agent.request = request
            agent.start = Start(weights, RetrainingRequest.from_message(to_message(request, agent.name, state)).name)
            agent.busy_until = aggregator.now + agent.timing.trains
        if downloads or agent.busy_until:
            agent.connections += 1
            agent.downloads += len(downloads)
            self._active_at = aggregator.now

    def _may_train(self, agent: _Agent, request: TrainingRequest) -> bool:
        """Apply the limits in the agent's settings."""
        limits = self._federation.settings.training
        now = self._aggregator.now
        if max(request.generation, 1) > limits.max_generation or not limits.max_retrains_per_day:
            return False
        if sum(now - time < timedelta(days=1) for time in agent.uploaded_at[1:]) >= limits.max_retrains_per_day:
            self._active_at = now
            return False
        return request.start_version is None or self._accepts(agent, request.start_version)

    def _accepts(self, agent: _Agent, version: ModelVersion) -> bool:
        if version.name not in agent.refused and not self._federation.accepts(self._aggregator, agent.name, version):
            agent.refused.add(version.name)
        return version.name not in agent.refused

    def _finish_training(self, agent: _Agent) -> None:
        federation = self._federation
        aggregator = self._aggregator
        request = agent.request
        generation = request.generation if request else 0
        print_line(f"[{format_time(aggregator.now - BEGINNING)}] Training: {agent.name}, generation {generation}")
        with progress("training") as show:
            if agent.start is None:
                path = federation.train(agent.name, on_step=show)
            else:
                path = federation.vector_path(agent.name, _digest(agent.start.request_name))
                if not path.is_file():
                    federation.write_trained_vector(agent.name, path, agent.start, show)
        start = request.start_version.name if request and request.start_version else None
        top_up_of = 1 if request and not start else None
        federation.upload(aggregator, agent.name, path, generation=generation, start=start, top_up_of=top_up_of)
        agent.uploaded_at.append(aggregator.now)
        agent.busy_until = None
        self._active_at = aggregator.now

    def _evaluate(self, version: ModelVersion) -> TimedRelease:
        print_line(f"Evaluating {version.name}")
        evaluator = self._federation.evaluator
        logits = evaluator.test_logits(self._aggregator.store.weights(version.name))
        generations = [entry.generation for entry in version.summed_inputs]
        return TimedRelease(
            time=(version.status.ready_at or BEGINNING) - BEGINNING,
            row=evaluator.row(RowKind.MERGED, version.name, logits),
            vectors=[generations.count(number) for number in range(version.spec.generation + 1)],
            has_final_head=version.has_final_head,
            is_served=version.name in self._served,
        )

    def _cost(self, agent: _Agent) -> HospitalCost:
        base = self._federation.base
        downloaded = (base.path / BASE_WEIGHTS_FILE).stat().st_size + agent.downloads * base.trainable_layout.size
        trainings = len(agent.uploaded_at)
        uploaded = trainings * base.vector_layout.size
        return HospitalCost(agent.name, trainings, agent.connections, uploaded / 1e6, downloaded / 1e6)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]
