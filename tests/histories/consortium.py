"""Real agents, the real receiver and the real reconciler on a virtual clock, and all that can happen to them.

Only the network, training and evaluation (`hospital`), and the job's screening and export (`jobs`) are replaced.

    def test_absent_member_delays_the_model(new_consortium):
        consortium = new_consortium(expectedMembers=[*"abc"])
        consortium.start("a", "b", every=DAY)
        consortium.run(WEEK)
        assert consortium.served is None
"""

import shutil
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np
import pytest

from agent.patient.erase import erase_patients
from agent.patient.plan import Order
from agent.settings import AgentSettings
from agent.state_folder import BACKUP_FILES
from agent.transport.erasure_request import read_erasures
from agent.withdrawal import rejoin, withdraw
from aggregator.control.executor import execute_action
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.backup import restore, save
from aggregator.store.files import Store
from aggregator.store.restore_hold import mark_hospitals
from aggregator.store.scheduled_withdrawals import read_scheduled
from datavector.pki.certificate import parse_certificate
from datavector.release import MODEL_FILE
from datavector.utils.clock import DAY
from datavector.utils.fs import SHARED_MEMORY_DIR
from datavector.wire.names import SUBMIT_EVALUATION
from datavector.wire.poll_reply import version_of
from datavector.wire.v1.exchange_pb2 import FetchRequest
from datavector_trials.simulation.consortium import VirtualConsortium
from datavector_trials.simulation.virtual_agent import LocalClient, Work
from datavector_trials.simulation.virtual_aggregator import VirtualAggregator
from tests.aggregator.registries.backends import Backend, SqliteBackend
from tests.aggregator.store.scripted_aggregator import skip_slow_parts
from tests.histories.hospital import (
    MIN_CLASS_SIZE,
    Hospital,
    Images,
    Killed,
    Training,
    coefficients,
    skip_networks,
    skip_repeated_reading,
)
from tests.histories.jobs import TimedJobs
from tests.peers.serving import make_base

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
WEEK = 7 * DAY
POLICY = "trial"


@dataclass
class ObservedAggregator(VirtualAggregator):
    """Ends the jobs that are due before each round, and is started again after a kill.

    Attributes:
        after_round, after_download: observers. The latter get the name of the version.
        after_work: observers, which get the hospital whose vector or report was taken.
        actions_until_kill: the aggregator is killed after that many more actions of its plans.
    """

    after_round: list[Callable[[], None]] = field(default_factory=list)
    after_download: list[Callable[[str], None]] = field(default_factory=list)
    after_work: list[Callable[[str], None]] = field(default_factory=list)
    actions_until_kill: int = 0

    def step(self) -> None:
        self.jobs.finish_due()
        try:
            with patch("aggregator.control.reconciler.execute_action", self._execute):
                super().step()
        except Killed:
            self.jobs.kill()
            self.start()
        for observer in self.after_round:
            observer()

    def call(self, certificate, method, requests):
        replies = super().call(certificate, method, requests)
        if method == "Fetch" and (version := version_of(FetchRequest.FromString(*requests).visit)):
            for observer in self.after_download:
                observer(version)
        for observer in self.after_work if method in ("Upload", SUBMIT_EVALUATION) else ():
            observer(parse_certificate(certificate).hospital)
        return replies

    def _execute(self, *arguments) -> None:
        execute_action(*arguments)
        self.actions_until_kill -= 1
        if not self.actions_until_kill:
            raise Killed


class Consortium(VirtualConsortium):
    """One policy, whose spec is given as keywords, and the hospitals that a test starts.

    Attributes:
        versions, vectors: by name and in order, with those whose resources are gone.
        timeline: each change of the served version, which may be None, with its time.
        all_trainings: by axis.
        sent: by hospital, the trainings whose vectors it has uploaded.
        erased: by hospital and by the name of the request, the patients.
        downloadable: the coefficients of each model that was ever Ready, by version.
    """

    agents: dict[str, Hospital]

    def __init__(self, folder: Path, backend: Backend, **spec: object) -> None:
        self.backend = backend
        self.store = Store(folder / "store")
        self.base = self.store.import_base(make_base(folder / "base", elements=256, trained=("head", "rest")).path)
        self.jobs = TimedJobs(self.store.root)
        self.images: dict[str, Images] = {}
        self.versions: dict[str, ModelVersion] = {}
        self.vectors: dict[str, DataVector] = {}
        self.timeline: list[tuple[datetime, ModelVersion | None]] = []
        self.all_trainings: list[Training] = []
        self.downloadable: dict[str, np.ndarray] = {}
        self.sent: defaultdict[str, set[Training]] = defaultdict(set)
        self.erased: defaultdict[str, dict[str, list[str]]] = defaultdict(dict)
        self._spec = {"baseModelRef": self.base.digest, "about": {"purpose": "Tests."}, **spec}
        super().__init__(folder, ObservedAggregator(self.store, backend.registry, self.jobs, self._on_event))
        self.aggregator.after_round.append(self._observe)
        backend.set_policy(self._new_policy())

    def run(self, duration: timedelta) -> None:
        end = self.now + duration
        self.run_until(end)
        self.now = end

    def finish_updates(self, within: timedelta = 120 * DAY) -> None:
        """Let time pass until no update runs or is due, and no erasure is open."""
        end = self.now + within
        while self._is_busy():
            assert self.now < end, self.policy.status.waiting_for
            self.now = max(self.now, min(end, *(party.due_at for party in (self.aggregator, *self.agents.values()))))
            self.run(HOUR)

    def _is_busy(self) -> bool:
        status = self.policy.status
        is_due = status.next_update and status.next_update.reason
        is_erasing = any(not erasure.withdrawn_at for erasure in read_scheduled(self.store.root))
        return bool(status.update is None or status.update.is_running or is_due or is_erasing)

    # --- At the hospitals

    def start(
        self,
        *hospitals: str,
        every: timedelta | None = None,
        trains: timedelta = 30 * MINUTE,
        after: timedelta = timedelta(),
        **sections: dict,
    ) -> None:
        """Start agents, or restart them with these settings. With `every` they run with --once."""
        for name in hospitals:
            if name in self.agents:
                self.stop(name)
                settings, work = self.agents[name].settings, self.agents[name].work
            else:
                self.images[name] = Images(self.folder / "images" / name)
                settings, work = self.enrol(name, _settings()), Work()
            data = {"path": self.images[name].manifest, "watch": True, **sections.get("data", {})}
            kept = {"hospital": name, "tls": settings.tls, "state": settings.state, "data": data}
            settings = _settings(**sections | kept)
            self.agents[name] = Hospital(
                settings, self.aggregator, trains, self.now + after, self.all_trainings, self.sent[name], period=every
            )
            self.agents[name].work = work

    def stop(self, *hospitals: str) -> None:
        for name in hospitals:
            self.agents[name].stop()

    def add_images(self, *hospitals: str) -> None:
        """Add images. An agent finds them at its next run, or if it keeps running, within a day."""
        for name in hospitals:
            self.images[name].add(2)
            self.agents[name].notice_change()

    def withdraw(self, hospital: str) -> None:
        with self._command(hospital) as settings:
            withdraw(settings, base_digest="", reason="")

    def rejoin(self, hospital: str) -> None:
        """Take part again, with other images: a withdrawn vector is not accepted again."""
        self.add_images(hospital)
        with self._command(hospital) as settings:
            rejoin(settings, base_digest="")

    def erase(self, hospital: str, within: timedelta = 28 * DAY, split: str = "train") -> str:
        """Run `patient erase` for a patient of a split, who stays in the data, and return the ID."""
        erased = {patient for patients in self.erased[hospital].values() for patient in patients}
        patient = next(patient for patient in self.images[hospital].patients(split) if patient not in erased)
        self.images[hospital].add(2 if split == "test" else 1, split)  # no class may become too small to report
        with self._command(hospital) as settings:
            erase_patients(settings, Order([patient], within), lambda _: True)
        self.erased[hospital][read_erasures(self.agents[hospital].state.ledger)[-1].name] = [patient]
        return patient

    def repeat_erasure(self, hospital: str, name: str) -> None:
        with self._command(hospital) as settings:
            erase_patients(settings, Order(self.erased[hospital][name], 28 * DAY, repeats=name), lambda _: True)

    def back_up_agent(self, hospital: str) -> dict[str, bytes]:
        paths = (self.agents[hospital].state.root / name for name in BACKUP_FILES)
        return {path.name: path.read_bytes() for path in paths if path.exists()}

    def restore_agent(self, hospital: str, backup: dict[str, bytes]) -> None:
        """Stop an agent, and replace its state folder by a backup."""
        self.stop(hospital)
        root = self.agents[hospital].state.root
        shutil.rmtree(root)
        root.mkdir()
        for name, content in backup.items():
            (root / name).write_bytes(content)

    @contextmanager
    def _command(self, hospital: str) -> Iterator[AgentSettings]:
        """Let a command beside the agent reach the aggregator."""
        agent = self.agents[hospital]
        call = partial(self.aggregator.call, agent.settings.tls.certificate.read_bytes())
        with (
            patch("agent.runtime.Client", lambda *_, **__: LocalClient(agent.settings, call, threading.Event())),
            patch("agent.runtime.signal"),
        ):
            yield agent.settings
        agent.notice_change()

    # --- At the aggregator

    def edit_policy(self, **fields: object) -> None:
        self._spec |= fields
        self.backend.set_policy(self._new_policy())
        self.aggregator.wake()

    def restart_aggregator(self) -> None:
        self.jobs.kill()
        self.backend.refresh()
        self.aggregator.registry = self.backend.registry
        self.aggregator.start()

    def back_up(self) -> None:
        save(str(self.folder / "backups"), self.store.root, keep_days=30)

    def restore(self, *, loses_resources: bool = True) -> None:
        """Lose the store, and restore the newest backup. A cluster's resources can outlast the store's volume."""
        shutil.rmtree(self.store.root)
        if loses_resources:
            self.backend.reset()
            self.backend.set_policy(self._new_policy())
        restore(str(self.folder / "backups"), self.store.root, at=None, if_empty=True)
        mark_hospitals(self.store)
        self.restart_aggregator()

    def _new_policy(self) -> MergePolicy:
        return MergePolicy.parse({"metadata": {"name": POLICY}, "spec": self._spec})

    # --- Observations

    @property
    def policy(self) -> MergePolicy:
        (policy,) = self.backend.registry.policies()
        return policy

    @property
    def served(self) -> ModelVersion | None:
        """The version that clients get from the store."""
        return self.versions.get((self.store.root / "releases" / POLICY).resolve().name)

    def trainings_in(self, version: ModelVersion) -> list[Training]:
        """Return the trainings whose vectors are in a release's file, and those that they were retrained from."""
        axes = [*np.flatnonzero(coefficients(self.base, self.store.release(version.name) / MODEL_FILE))]
        for axis in axes:  # it grows
            axes += [parent for parent, _ in self.all_trainings[axis].start if parent not in axes]
        return [self.all_trainings[axis] for axis in axes]

    @property
    def trainings(self) -> Counter[str]:
        return self._count("trainings")

    @property
    def evaluations(self) -> Counter[str]:
        return self._count("evaluations")

    @property
    def connections(self) -> Counter[str]:
        return self._count("connections")

    def _count(self, kind: str) -> Counter[str]:
        return +Counter({name: getattr(agent.work, kind) for name, agent in self.agents.items()})

    def _on_event(self, resource, reason: str, message: str) -> None:
        print(f"{self.now:%j %H:%M} {resource.name}: {reason} {message}")
        if isinstance(resource, ModelVersion) and reason == Phase.READY:
            self.downloadable[resource.name] = coefficients(self.base, self.store.weights(resource.name))

    def _observe(self) -> None:
        snapshot = self.aggregator._reconciler._snapshot
        self.versions |= {version.name: version for version in snapshot.versions}
        self.vectors |= {vector.name: vector for vector in snapshot.vectors}
        served = self.served
        previous = self.timeline[-1][1] if self.timeline else None
        if (served and served.name) != (previous and previous.name):
            self.timeline.append((self.now, served))


def _settings(**fields: object) -> AgentSettings:
    tls = dict.fromkeys(("certificate", "key", "ca"), "unused")
    privacy = {"min_class_size": MIN_CLASS_SIZE, **fields.pop("privacy", {})}
    training = {"device": "cpu", **fields.pop("training", {})}
    return AgentSettings(**{"aggregator": "localhost:1", "tls": tls, "privacy": privacy, "training": training} | fields)


@contextmanager
def open_consortium(backend: Backend | None = None, **spec: object) -> Iterator[Consortium]:
    """Run a consortium in a temporary folder. By default its resources are in SQLite."""
    with ExitStack() as stack:
        monkeypatch = stack.enter_context(pytest.MonkeyPatch.context())
        skip_slow_parts(monkeypatch)
        skip_networks(monkeypatch)
        skip_repeated_reading(monkeypatch)
        for module in ("evaluation.roc", "release.pooled_results"):  # so that one hospital's results give thresholds
            monkeypatch.setattr(f"datavector.{module}.MIN_PATIENTS", MIN_CLASS_SIZE)
        memory = SHARED_MEMORY_DIR if SHARED_MEMORY_DIR.is_dir() else None
        folder = Path(stack.enter_context(TemporaryDirectory(dir=memory)))
        backend = backend or stack.enter_context(closing(SqliteBackend(folder / "resources")))
        consortium = Consortium(folder, backend, **spec)
        stack.enter_context(consortium.running())
        yield consortium


@pytest.fixture
def new_consortium():
    """A factory, `new_consortium(**policy_spec)`, of consortia in which no agent is started yet."""
    with ExitStack() as stack:
        yield lambda backend=None, **spec: stack.enter_context(open_consortium(backend, **spec))
