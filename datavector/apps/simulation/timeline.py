"""Always-on agents that follow a schedule, against the aggregator's real planner on a virtual clock."""

from __future__ import annotations

import hashlib
from dataclasses import replace

from aggregator.resources.version import ModelVersion
from datavector.apps.simulation.consortium import RunningTraining, VirtualAgent, VirtualConsortium
from datavector.apps.simulation.federation import Federation, Start
from datavector.apps.simulation.options import RowKind
from datavector.apps.simulation.report.results import HospitalCost, TimedRelease, Timeline
from datavector.apps.simulation.schedule import Schedule, format_time
from datavector.apps.simulation.virtual_aggregator import BEGINNING, VirtualAggregator
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE
from datavector.utils.console import print_line, progress


class ScheduledRun(VirtualConsortium):
    """One run of a schedule. Trainings and jobs keep their results, so that an interrupted run resumes."""

    aggregator: VirtualAggregator

    def __init__(self, federation: Federation, schedule: Schedule) -> None:
        if schedule.expects_members:
            spec = federation.policy.spec.model_copy(update={"expected_members": tuple(federation.hospitals)})
            federation = replace(federation, policy=federation.policy.model_copy(update={"spec": spec}))
        self._federation = federation
        self._is_accepted: dict[tuple[str, str], bool] = {}  # by hospital and version
        aggregator = federation.start_aggregator(f"schedule-{_digest(f'{schedule} {federation.policy.spec}')}")
        agents = (
            VirtualAgent(name, federation.settings, timing.trains, starts_at=BEGINNING + timing.joins)
            for name, timing in schedule.timings.items()
            if name in federation.hospitals
        )
        super().__init__(aggregator, agents)

    def timeline(self) -> Timeline:
        """Let time pass until nothing happens any more, and evaluate every release."""
        self.run()
        releases = [*map(self._score, self.aggregator.releases)]
        return Timeline(releases, [*map(self._cost, self.agents.values())], [*dict.fromkeys(self.aggregator.notes)])

    def accepts(self, agent: VirtualAgent, version: ModelVersion) -> bool:
        key = (agent.name, version.name)
        if key not in self._is_accepted:
            self._is_accepted[key] = self._federation.accepts(self.aggregator, agent.name, version)
        return self._is_accepted[key]

    def evaluate(self, agent: VirtualAgent, version: ModelVersion, *, with_statistics: bool) -> None:
        if with_statistics:
            self._federation.send_statistics(self.aggregator, agent.name, version)

    def upload(self, agent: VirtualAgent, training: RunningTraining) -> None:
        federation = self._federation
        aggregator = self.aggregator
        request = training.request
        generation = request.generation if request else 0
        start = request.start_version.name if request and request.start_version else None
        print_line(f"[{format_time(aggregator.now - BEGINNING)}] Training: {agent.name}, generation {generation}")
        with progress("training") as show:
            if request is None:
                path = federation.train(agent.name, on_step=show)
            else:
                path = federation.vector_path(agent.name, _digest(training.name))
                if not path.is_file():
                    weights = aggregator.store.weights(start) if start else None
                    federation.write_trained_vector(agent.name, path, Start(weights, training.name), show)
        top_up_of = 1 if request and not start else None
        federation.upload(aggregator, agent.name, path, generation=generation, start=start, top_up_of=top_up_of)

    def _score(self, version: ModelVersion) -> TimedRelease:
        print_line(f"Evaluating {version.name}")
        evaluator = self._federation.evaluator
        logits = evaluator.test_logits(self.aggregator.store.weights(version.name))
        generations = [entry.generation for entry in version.summed_inputs]
        return TimedRelease(
            time=(version.status.ready_at or BEGINNING) - BEGINNING,
            row=evaluator.row(RowKind.MERGED, version.name, logits),
            vectors=[generations.count(number) for number in range(version.spec.generation + 1)],
            has_final_head=version.has_final_head,
            is_served=version.name in self.aggregator.served,
        )

    def _cost(self, agent: VirtualAgent) -> HospitalCost:
        base = self._federation.base
        downloaded = (base.path / BASE_WEIGHTS_FILE).stat().st_size + len(agent.downloads) * base.trainable_layout.size
        uploaded = agent.trainings * base.vector_layout.size
        return HospitalCost(agent.name, agent.trainings, agent.connections, uploaded / 1e6, downloaded / 1e6)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]
