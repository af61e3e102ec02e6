"""Real agents with a tiny network, and an aggregator that merges when the test says so."""

import shutil
from datetime import timedelta
from functools import partial
from unittest.mock import Mock

import pytest

import datavector.training.train
from agent import runtime
from agent.metrics import Metrics
from agent.offline_relay import relay_bundles
from agent.participant import Loop, Participant
from agent.runtime import Agent
from agent.settings import AgentSettings, Data
from agent.state_folder import StateFolder
from aggregator.store.updates import read_agents
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.factory import build_model
from datavector.data import ImageDataset
from datavector.errors import Interrupted
from datavector.head.shared import fit_shared_head
from datavector.labels import multilabel_classes
from datavector.status.overview import record_heartbeat
from datavector.training.inference import run_inference
from tests.conftest import build_once, build_shared
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.files.graph_cache import write_graph_cached
from tests.integration.conftest import CLASSES, draw_images
from tests.peers.serving import policy_for_base


@pytest.fixture
def tmp_path(tmp_path, tmp_path_factory):
    """One path for all tests of a worker, which `members` needs: a state folder knows files by their absolute paths."""
    fixed_path = tmp_path_factory.getbasetemp() / "participants"
    fixed_path.mkdir()
    yield fixed_path
    fixed_path.rename(tmp_path / fixed_path.name)  # where pytest keeps it, if the test has failed


@pytest.fixture
def task():
    """A test may parametrise it with "multilabel"."""
    return "multiclass"


@pytest.fixture
def receiver(start_receiver, tmp_path_factory, monkeypatch, task):
    def make(folder):
        """The head is fitted, since a few steps against a random one may give a model that is worse than chance."""
        scratch = tmp_path_factory.mktemp("head")
        classes = multilabel_classes(CLASSES) if task == "multilabel" else CLASSES
        model = small_base(scratch / "base", classes, measured_noise=0)
        draw_images(scratch / "images", seed=0, images=16)
        data = Data(path=scratch / "images", assessed_findings=CLASSES if task == "multilabel" else ())
        images = ImageDataset.read(data.path, data.manifest_options(model.classes)).decode(model.input)
        features = run_inference(build_model(model), model, images.images).features.numpy()
        head = fit_shared_head(model.classes, features, images.labels.numpy(), (), 0)
        model = model.with_weights(folder, head.tensors(model))
        write_graph_cached(model, build_model(model))

    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("agent.training.image_watch.DAY", 0)
    monkeypatch.setattr("aggregator.control.planning.erasures.HANDOVER", timedelta())
    monkeypatch.setattr("agent.consent.guard.ConsentGuard._wait_for_second_look", lambda _: None)
    return start_receiver(BaseModelFolder.load(build_once(f"recovery-{task}", tmp_path_factory, make)), poll_seconds=60)


def skip_retraining(receiver, **spec) -> None:
    """Make the first merge an update's last model."""
    (base,) = receiver.store.bases()
    receiver.registry.set_policies([policy_for_base(base, generations={"most": 0}, **spec)])


class Hospital:
    """A running agent whose pauses take no time. The test acts while it sleeps."""

    def __init__(self, agent: Agent, receiver) -> None:
        self.agent = agent
        self.folder = agent.settings.data.path
        self._receiver = receiver
        self.objectors = set()
        self.patients = {}
        self.restart()

    def restart(self, **data) -> None:
        """Begin as a new process does, with other settings under `data`, if any."""
        settings = self.agent.settings
        settings = settings.model_copy(update={"data": settings.data.model_copy(update=data)})
        self.agent = Agent(settings, self.agent.client, Metrics())
        self._loop = Loop(Participant(self.agent), once=False)

    def configure(self, **changes) -> None:
        self.agent.settings = self.agent.settings.model_copy(update=changes)
        self.restart()

    def run_once(self) -> None:
        self.restart()
        self.agent.stop.wait = Mock(return_value=False)
        Loop(Participant(self.agent, scans=False), once=True).run()

    def write_manifest(self, *objectors) -> None:
        """List all files, with `consent` no for these and earlier objectors."""
        self.objectors.update(objectors)
        rows = ["file,label,patient,consent"]
        for file in self.files:
            patient = self.patients.setdefault(file.read_bytes(), f"patient{len(self.patients)}")
            rows.append(f"{file},{file.parent.name},{patient},{'no' if file in self.objectors else 'yes'}")
        (self.folder / "manifest.csv").write_text("\n".join(rows))

    def run(self, polls: int = 3) -> None:
        self.agent.stop.wait = Mock(side_effect=[*(polls - 1) * [False], True])
        with pytest.raises(Interrupted):
            self._loop.run()

    @property
    def files(self):
        return sorted(self.folder.rglob("*.png"))

    @property
    def first_vectors(self) -> int:
        specs = (vector.spec for vector in self._receiver.records.vectors())
        return sum(spec.hospital == self.agent.client.hospital and not (spec.start or spec.top_up_of) for spec in specs)

    @property
    def status(self):
        return read_agents(self._receiver.store, "small")[self.agent.client.hospital]

    def relabel(self, count: int = 4) -> None:
        for file in self.files[:count]:
            file.rename(self.files[-1].with_name(f"corrected-{file.name}"))


@pytest.fixture
def hospital(receiver, connect, authority, tmp_path, task):
    def make(name: str, *, watch: bool = True, epochs: int = 1) -> Hospital:
        images = build_shared(f"images-{name}", partial(draw_images, seed=ord(name[0]), images=48))
        shutil.copytree(images, tmp_path / name, copy_function=shutil.copy)
        settings = AgentSettings(
            aggregator=receiver.address,
            state=tmp_path / f"{name}-state",
            tls={
                "certificate": authority / f"{name}.crt",
                "key": authority / f"{name}.key",
                "ca": authority / "ca.crt",
            },
            data={"path": tmp_path / name, "watch": watch, "one_image_per_patient": True}
            | ({"assessed_findings": CLASSES} if task == "multilabel" else {}),
            training={"epochs": epochs, "device": "cpu"},
        )
        settings.state.mkdir(exist_ok=True)
        client = connect(receiver.address, name, ledger=StateFolder(settings.state).ledger)
        return Hospital(Agent(settings, client, Metrics()), receiver)

    return make


@pytest.fixture
def trainings(monkeypatch):
    """The files of each call of the trainer."""
    files = []
    train = datavector.training.train.train

    def record(base, images, *arguments, **options):
        files.append([image.path for image in images.records])
        return train(base, images, *arguments, **options)

    monkeypatch.setattr(datavector.training.train, "train", record)
    return files


@pytest.fixture
def consenting(hospital):
    """A factory for hospitals whose manifest has the column `consent`."""

    def make(name, **options):
        member = hospital(name, **{"watch": False, **options})
        member.write_manifest()
        member.restart(consent={"consent": "yes"})
        return member

    return make


@pytest.fixture
def north(consenting, receiver, trainings):
    """A hospital that is about to be asked for a retraining. `trainings[0]` is its first one."""
    north = consenting("north")
    north.run(1)
    consenting("south").run(1)
    receiver.release()
    return north


@pytest.fixture
def without_retraining(receiver):
    """Before `north`, this has it asked for an evaluation instead."""
    skip_retraining(receiver)


@pytest.fixture
def take_turns(receiver):
    def run(*hospitals, rounds=3):
        for _ in range(rounds):
            for hospital in hospitals:
                hospital.run(1)
            release = receiver.release().name
        return release

    return run


@pytest.fixture
def members(consenting, receiver, take_turns, task, tmp_path):
    """North and south, which have both evaluated an update's last model. They and the receiver have restarted since.

    Each worker trains them once, and copies their state folders and the store for every test.
    """
    snapshot = tmp_path.with_name(f"members-{task}")
    is_trained = snapshot.exists()
    if not is_trained:
        skip_retraining(receiver)
        take_turns(consenting("north"), consenting("south"))
    with receiver.stopped():
        if not is_trained:
            for folder in ("north", "south"):  # `consenting` provides the same images again
                shutil.rmtree(tmp_path / folder)
            shutil.copytree(tmp_path, snapshot, symlinks=True)
        for folder in ("store", "north-state", "south-state"):
            shutil.rmtree(tmp_path / folder, ignore_errors=True)
            shutil.copytree(snapshot / folder, tmp_path / folder, symlinks=True)
        record_heartbeat(tmp_path / "store")  # or an old snapshot would count as an outage
    hospitals = consenting("north"), consenting("south")
    hospitals[0].configure(personalised_model=True)
    return hospitals


@pytest.fixture
def make_a_trip(members, authority, tmp_path):
    """A function that carries north's bundle to the aggregator, and runs north's agent on the reply."""
    north, south = members
    medium = tmp_path / "stick"
    medium.mkdir()
    shutil.copy(authority / "north.crt", medium)

    def run():
        settings = north.agent.settings.model_copy(update={"aggregator": "", "offline_dir": medium})
        relay_bundles(south.agent.settings, medium)
        with runtime.connect(settings, patience_seconds=0) as client:
            north.agent = Agent(settings, client, Metrics())
            north.run_once()

    return run
