"""`simulate --schedule`: runs the real agents and aggregator on a virtual clock, and scores every release."""

import shutil
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agent.identity import Identity
from agent.settings import Data
from agent.state_folder import StateFolder
from agent.training.preflight import check_state
from aggregator.embedded.registry import REGISTRY_FILE, SqliteRegistry
from aggregator.resources.common import Resource
from aggregator.resources.vector import QUARANTINED, DataVector
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import DecodedImages
from datavector.errors import DataVectorError
from datavector.evaluation.bootstrap import bootstrap
from datavector.training.settings import TrainSettings
from datavector.training.train import TrainResult, train
from datavector.utils.clock import utc_now
from datavector.utils.console import print_line
from datavector.utils.fs import link_or_copy
from datavector_trials.simulation.consortium import BEGINNING, VirtualConsortium
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.results import HospitalCost, Row, TimedRelease, Timeline
from datavector_trials.simulation.schedule import Schedule, format_time
from datavector_trials.simulation.virtual_agent import VirtualAgent
from datavector_trials.simulation.virtual_aggregator import InProcessJobRunner, VirtualAggregator

MAX_FAILURES = 3  # of one task, which a real agent would repeat for ever


class ScheduledRun:
    """One run of a schedule. Only the trainings are kept, so that an interrupted run soon catches up."""

    def __init__(self, federation: Federation, schedule: Schedule) -> None:
        self._federation = federation
        self._schedule = schedule
        self._releases: dict[str, TimedRelease] = {}
        self._notes: list[str] = []

    def timeline(self) -> Timeline:
        """Let time pass until nothing happens any more."""
        federation = self._federation
        members = {"expected_members": tuple(federation.hospitals)} if self._schedule.expects_members else {}
        policy = federation.policy.model_copy(update={"spec": federation.policy.spec.model_copy(update=members)})
        folder = federation.folder / "schedule"
        shutil.rmtree(folder, ignore_errors=True)
        self._store = store = Store(folder / "store")
        store.import_base(federation.base.path)
        with closing(SqliteRegistry(store.root / REGISTRY_FILE)) as registry:
            registry.set_policies([policy])
            aggregator = VirtualAggregator(store, registry, InProcessJobRunner(store.root), self._on_event)
            consortium = VirtualConsortium(folder, aggregator)
            with consortium.running():
                consortium.agents = {name: self._create_agent(consortium, name) for name in federation.hospitals}
                consortium.run_until()
            served = {version.name for version in registry.versions() if version.is_served}
        shutil.rmtree(folder / "states")
        releases = [release._replace(is_served=name in served) for name, release in self._releases.items()]
        agents = consortium.agents.items()
        self._notes += [f"the agent of {name} has exited: {error}" for name, agent in agents for error in agent.errors]
        return Timeline(releases, [self._cost(name, agent) for name, agent in agents], self._notes)

    def _create_agent(self, consortium: VirtualConsortium, name: str) -> VirtualAgent:
        federation = self._federation
        # The manifest has the standard columns and the classes' names, and only the images with consent.
        kept = federation.settings.require_data().model_dump(
            include={"validation", "test", "max_corrupt", "join_similar_ids"}
        )
        data = Data(path=federation.folder / "hospitals" / f"{name}.csv", one_image_per_patient=True, **kept)
        training = federation.settings.training.model_copy(update={"hours": ""})
        unused = {"policy": None, "base": None, "offline_dir": None, "datasheet": None, "personalised_model": False}
        changes = {"data": data, "training": training, **unused}
        settings = consortium.enrol(name, federation.settings.model_copy(update=changes))
        check_state(settings)
        Identity().write(StateFolder(settings.state), vector_secret=federation.secret(name).decode())
        timing = self._schedule.timings[name]
        return _ScheduledAgent(settings, consortium.aggregator, timing.trains, BEGINNING + timing.joins, federation)

    def _on_event(self, resource: Resource, reason: str, message: str) -> None:
        if isinstance(resource, DataVector) and reason == QUARANTINED:
            self._notes.append(f"the vector of {resource.spec.hospital} is quarantined: {resource.quarantine_reason}")
        elif reason == Phase.FAILED:
            self._notes.append(message)
        elif isinstance(resource, ModelVersion) and reason == Phase.READY and resource.name not in self._releases:
            self._releases[resource.name] = self._score(resource)  # at once, as later versions displace its files

    def _score(self, version: ModelVersion) -> TimedRelease:
        elapsed = utc_now() - BEGINNING
        print_line(f"[{format_time(elapsed)}] Scoring {version.name}")
        evaluator = self._federation.evaluator
        logits = evaluator.test_logits(self._store.weights(version.name))
        row = Row(RowKind.MERGED, version.name, bootstrap(evaluator.samples, logits))
        generations = [entry.generation for entry in version.summed_inputs]
        vectors = [generations.count(number) for number in range(version.spec.generation + 1)]
        return TimedRelease(elapsed, row, vectors, is_served=False)

    def _cost(self, name: str, agent: VirtualAgent) -> HospitalCost:
        work = agent.work
        uploaded = work.trainings * self._federation.base.vector_layout.size
        return HospitalCost(name, work.trainings, work.connections, uploaded / 1e6, work.bytes_down / 1e6)


@dataclass
class _ScheduledAgent(VirtualAgent):
    federation: Federation

    def step(self) -> None:
        super().step()
        if self.failures >= MAX_FAILURES:
            raise DataVectorError(
                f"in the schedule, the agent of {self.settings.hospital} fails again and again",
                remedy="its warnings above say why",
            )

    def train(
        self,
        base: BaseModelFolder,
        images: DecodedImages,
        validation: DecodedImages,
        settings: TrainSettings,
        folder: Path,
        **options: Any,
    ) -> TrainResult:
        """Train in the federation's folder, which may have the result already, and copy that to the agent's."""
        print_line(f"[{format_time(utc_now() - BEGINNING)}] Training: {self.settings.hospital}")
        kept = self.federation.training_folder(self.settings.hospital or "", settings.seed)
        result = train(base, images, validation, settings, kept, **options)
        shutil.copytree(kept, folder, dirs_exist_ok=True, copy_function=lambda *paths: link_or_copy(*map(Path, paths)))
        self.pass_training_time()
        return result
