"""Retraining from merged models, with a real transformer, a real aggregator and images on disk."""

from dataclasses import replace
from unittest.mock import MagicMock

import pytest
from PIL import Image

from agent.catalogue_file import read_history
from agent.consent.guard import ConsentGuard
from agent.metrics import Metrics
from agent.runtime import Agent
from agent.state_folder import StateFolder
from agent.training.finetune import TrainingInputs, build_first_vector, deliver
from agent.training.preflight import check_consent
from agent.training.retraining import retrain
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.factory import build_model
from datavector.data import ImageDataset, ImageRecord
from datavector.errors import AlreadyWithdrawn, Interrupted
from datavector.wire.poll_reply import RetrainingRequest
from datavector.wire.v1.exchange_pb2 import Network, PolicyInfo, VectorInfo
from tests.agent.conftest import make_agent_settings
from tests.agent.loops import contribute as contribute_as_usual
from tests.agent.loops import draw_up_roster, poll_releases
from tests.conftest import build_once
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.datavector.training.samples import CLASSES, COLOURS
from tests.files.graph_cache import write_graph_cached
from tests.peers.serving import policy_for_base


@pytest.fixture(scope="module", autouse=True)
def _tiny_dinov2():
    with pytest.MonkeyPatch.context() as patch:
        register_tiny_dinov2(patch)
        yield


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    def make(folder):
        model = small_base(folder, CLASSES)
        write_graph_cached(model, build_model(model))

    return BaseModelFolder.load(build_once("dinov2", tmp_path_factory, make))


@pytest.fixture
def receiver(start_receiver, base):
    return start_receiver(base)


@pytest.fixture
def make_hospital(receiver, connect, base, tmp_path):
    """A factory for a hospital's agent and training inputs, `make_hospital("north", retrain=False)`."""

    def make(name: str, **training: object) -> tuple[Agent, TrainingInputs]:
        records = []
        for number in range(18):
            path = tmp_path / name / f"{number}.png"
            path.parent.mkdir(exist_ok=True)
            colour = tuple(channel + 2 * number + ord(name[0]) % 8 for channel in COLOURS[number % 3])
            image = Image.new("RGB", (42, 42), colour)
            image.paste("white", (0, 0, 8, 8))  # blank images would fail the check
            image.save(path)
            records.append(ImageRecord(path, (CLASSES[number % 3],), "train" if number < 15 else "val"))
        settings = make_agent_settings(tmp_path / f"{name}-state", tmp_path / name)
        training_settings = settings.training.model_copy(update={"epochs": 2, "device": "cpu", **training})
        settings = settings.model_copy(update={"training": training_settings})
        settings.state.mkdir(exist_ok=True)
        client = connect(receiver.address, name, ledger=StateFolder(settings.state).ledger)
        return Agent(settings, client, Metrics()), TrainingInputs(
            PolicyInfo(name=base.name), base, ImageDataset(records, base.classes)
        )

    return make


@pytest.fixture
def contribute(make_hospital):
    """A function that trains from the base model, uploads the vector and returns the arguments of `poll_releases`."""

    def send(name: str, **training: object):
        agent, inputs = make_hospital(name, **training)
        draw_up_roster(agent, inputs)
        info = build_first_vector(agent, inputs)
        deliver(agent, info, StateFolder(agent.settings.state).vector)
        return agent, inputs, info

    return send


def generations(receiver) -> dict[str, list[int]]:
    """Return the generations of each hospital's vectors at the aggregator."""
    by_hospital: dict[str, list[int]] = {}
    for vector in receiver.records.vectors():
        by_hospital.setdefault(vector.spec.hospital, []).append(vector.spec.generation)
    return {name: sorted(numbers) for name, numbers in by_hospital.items()}


def with_images(inputs, records):
    return replace(inputs, images=replace(inputs.images, records=records))


def test_hospitals_retrain_from_release_and_next_release_is_generation_1(receiver, contribute, capsys):
    agents = [contribute(name) for name in ("north", "south")]
    first = receiver.release()
    for agent in agents:
        poll_releases(*agent, once=True)
    assert generations(receiver) == {"north": [0, 1], "south": [0, 1]}
    second = receiver.release()
    assert (second.spec.generation, second.spec.start) == (1, first.name)
    assert sorted(second.added_vectors.values()) == ["north", "south"]
    output = capsys.readouterr().out
    assert f"retraining from {first.name}, for generation 1" in output
    north, inputs, _ = agents[0]
    assert list(StateFolder(north.settings.state).retrainings.iterdir()) == []
    ledger = StateFolder(north.settings.state).ledger
    assert check_consent(ledger, inputs.base.digest) == "yes; vectors were sent of generation 0, 1"


def test_vector_for_a_repeated_request_is_marked_as_sent_before(receiver, contribute):
    north, inputs, first = contribute("north")
    guard = ConsentGuard(north.settings, inputs.base, north.stop)
    for last_sequence in (1, 2, 2):
        retrain(north, inputs, RetrainingRequest.from_message(Network(last_sequence=last_sequence)), first, guard)
    entries = [
        entry.payload for entry in north.state.ledger.entries() if entry.what == "announcement" and entry.payload
    ]
    assert [entry.get("sentBefore", False) for entry in entries] == [False, False, False, True]


def test_hospitals_retrain_from_base_model_after_all_versions_are_revoked(receiver, contribute, capsys):
    agents = {name: contribute(name) for name in ("north", "south", "west")}
    receiver.release()
    agents["west"][0].client.withdraw()
    receiver.reconcile()
    for name in ("north", "south"):
        poll_releases(*agents[name], once=True)
        receiver.reconcile()
    assert generations(receiver) == {"north": [0, 0], "south": [0, 0], "west": [0]}
    assert receiver.release().hospitals == ("north", "south")
    assert [vector.spec.top_up_of for vector in receiver.records.vectors() if vector.spec.sequence == 2] == [1, 1]
    assert "retraining from the base model, as the aggregator asks, for generation 0" in capsys.readouterr().out
    north, inputs, _ = agents["north"]
    poll_releases(*agents["north"], once=True)
    assert generations(receiver)["north"] == [0, 0, 1], "then it retrains from the release as usual"
    deliver(north, build_first_vector(north, inputs), StateFolder(north.settings.state).vector)
    assert "not sent: " in capsys.readouterr().out, "a restart does not upload the first vector again"


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"retrain": False}, ""),
        ({"max_generation": 0}, ""),
        ({"max_retrains_per_day": 0}, ""),
        ({"hours": "00:00-00:01"}, "waits for its hours, 00:00-00:01 (training.hours); it is "),
    ],
)
def test_training_settings_can_disable_or_defer_retraining(
    receiver, contribute, capsys, monkeypatch, settings, expected
):
    monkeypatch.setattr("agent.training.time_window.is_within_hours", lambda _: True)
    north = contribute("north", **settings)
    _ = contribute("south")
    receiver.release()
    monkeypatch.setattr("agent.training.time_window.is_within_hours", lambda hours: not hours)
    poll_releases(*north, once=True)
    assert generations(receiver)["north"] == [0]
    assert expected in capsys.readouterr().out


@pytest.mark.parametrize("work", ["evaluation", "retraining", "top-up"])
def test_outage_of_the_image_share_only_delays_the_agent(receiver, contribute, monkeypatch, tmp_path, capsys, work):
    north = contribute("north")
    contribute("south")
    if work == "evaluation":
        receiver.registry.set_policies([policy_for_base(north[1].base, generations={"most": 0})])
    west = contribute("west") if work == "top-up" else None
    receiver.release()
    if west:
        west[0].client.withdraw()
        receiver.reconcile()
    unmounted = (tmp_path / "north").rename(tmp_path / "unmounted")

    def mount_or_stop(*_):
        if not unmounted.exists():
            raise Interrupted("stopped", remedy="")
        unmounted.rename(tmp_path / "north")

    monkeypatch.setattr(north[0].stop, "wait", mount_or_stop)
    with pytest.raises(Interrupted):
        poll_releases(*north, once=False)
    assert "waiting for the images" in capsys.readouterr().out
    assert generations(receiver)["north"] == {"evaluation": [0], "retraining": [0, 1], "top-up": [0, 0]}[work]
    assert any(entry.what == "visit" for entry in north[0].state.ledger.entries()) == (work == "evaluation")


def test_withdrawal_aborts_retraining_without_upload(receiver, contribute, monkeypatch):
    north, inputs, announcement = contribute("north")
    contribute("south")
    receiver.release()
    epochs = north.metrics.epoch
    monkeypatch.setattr(epochs, "set", lambda _: StateFolder(north.settings.state).ledger.decide("withdrawal"))
    with pytest.raises(AlreadyWithdrawn):
        poll_releases(north, inputs, announcement, once=True)
    assert generations(receiver)["north"] == [0]


def test_interrupted_retraining_keeps_checkpoint_and_completes_on_next_poll(receiver, contribute, monkeypatch):
    north, inputs, announcement = contribute("north")
    contribute("south")
    receiver.release()
    monkeypatch.setattr(north.metrics.epoch, "set", lambda _: north.stop.set())
    with pytest.raises(Interrupted):
        poll_releases(north, inputs, announcement, once=True)
    assert list(StateFolder(north.settings.state).retrainings.rglob("checkpoint.pt"))
    monkeypatch.undo()
    register_tiny_dinov2(monkeypatch)
    north.stop.clear()
    poll_releases(north, inputs, announcement, once=True)
    assert generations(receiver)["north"] == [0, 1]


def test_replaced_vector_is_retrained_with_new_seed_when_images_return(receiver, make_hospital, capsys):
    north, inputs = make_hospital("north")
    first = contribute_as_usual(north, inputs)
    fewer = with_images(inputs, [record for record in inputs.images if record.label != CLASSES[0]])
    smaller = contribute_as_usual(north, fewer)
    restored = contribute_as_usual(north, inputs)
    assert len({first.sha256, smaller.sha256, restored.sha256}) == 3
    assert (first.sample_count, smaller.sample_count, restored.sample_count) == (15, 10, 15)
    output = capsys.readouterr().out
    assert output.count("training a new vector, with a new seed") == 2
    assert output.count("delivered: ") == 3
    assert contribute_as_usual(north, inputs) == restored
    assert "already uploaded: " in capsys.readouterr().out, "a restart reuses that vector"


def test_history_is_incomplete_after_training_by_older_agent(receiver, make_hospital):
    north, inputs = make_hospital("north")
    first = contribute_as_usual(north, inputs)
    assert read_history(north.state).whole
    kept = north.state.catalogue.read_bytes()
    contribute_as_usual(north, with_images(inputs, inputs.images.records[3:]))
    north.state.catalogue.write_bytes(kept)  # as a restore of that file alone leaves it
    assert contribute_as_usual(north, inputs).sha256 != first.sha256
    assert not read_history(north.state).whole


@pytest.mark.parametrize(("sent_today", "expected"), [(3, ["small-1"]), (4, [])])
def test_repeating_lost_retraining_may_exceed_daily_limit_by_one(tmp_path, monkeypatch, sent_today, expected):
    state = StateFolder(tmp_path)
    trained = []
    for number, start in enumerate(("small-1", "small-2", "small-3", "small-5")[:sent_today]):
        with state.ledger.sending("vector", to="site", sha256=str(number) * 64, version=start):
            pass
    agent = Agent(make_agent_settings(tmp_path), None, Metrics())

    def train(_agent, _inputs, network, _announced, folder):
        folder.mkdir(parents=True)
        trained.append(network.version)

    monkeypatch.setattr("agent.training.retraining._build_and_send", train)
    for start in ("small-1", "small-1+2", "small-4", ""):
        request = RetrainingRequest.from_message(Network(version=start, generation=1))
        retrain(agent, TrainingInputs(None, None, None), request, VectorInfo(), MagicMock())
    assert trained == expected
