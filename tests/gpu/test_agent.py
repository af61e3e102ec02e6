"""Agents train, evaluate and retrain on a GPU against a real aggregator, also when the GPU is full for a while."""

import logging
from dataclasses import dataclass

import pytest
import torch

from agent.data.dataset_check import run_check
from agent.evaluation.evaluate import evaluate
from agent.metrics import Metrics
from agent.participant import Loop, Participant
from agent.participant.phases import TrainingDue
from agent.runtime import Agent
from agent.state_folder import StateFolder
from agent.training import finetune
from agent.training.finetune import TrainingInputs
from agent.training.preflight import check_base_model
from agent.transport.disclosure_ledger import EntryKind
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.factory import build_model
from datavector.data import ImageDataset, ManifestOptions
from datavector.errors import DataVectorError, GpuBusy, Interrupted
from datavector.training.trainer import CHECKPOINT_FILE
from datavector.wire.v1.exchange_pb2 import VectorInfo
from tests.agent.conftest import make_agent_settings
from tests.agent.loops import draw_up_roster, poll_releases
from tests.conftest import build_once
from tests.datavector.training.dinov2 import small_base
from tests.files.graph_cache import write_graph_cached
from tests.integration.conftest import CLASSES, draw_images
from tests.peers.serving import policy_for_base

FOREVER = 10**6
FAILURES_PER_INFERENCE = 7  # with batches of 64, 32, ... 1 images


@dataclass
class Hospital:
    """An agent whose pauses take no time.

    Attributes:
        pauses: The seconds for which it would have waited.
    """

    agent: Agent
    inputs: TrainingInputs
    pauses: list[float]
    vector: VectorInfo

    def contribute(self) -> None:
        draw_up_roster(self.agent, self.inputs)
        participant = Participant(self.agent, phase=TrainingDue(self.inputs))
        Loop(participant, once=True).run()
        self.vector = participant.phase.vector

    def poll(self) -> None:
        poll_releases(self.agent, self.inputs, self.vector, once=True)

    def sent(self, kind: EntryKind) -> list:
        return [entry for entry in self.agent.state.ledger.entries() if entry.what == kind and entry.state == "sending"]


@pytest.fixture
def base(tmp_path_factory):
    def make(folder):
        model = small_base(folder, CLASSES)
        write_graph_cached(model, build_model(model))

    return BaseModelFolder.load(build_once("gpu-base", tmp_path_factory, make))


@pytest.fixture
def receiver(request, start_receiver, base):
    """Hospitals retrain once, unless the test passes another number."""
    serving = start_receiver(base, poll_seconds=60)
    serving.registry.set_policies([policy_for_base(base, generations={"most": getattr(request, "param", 1)})])
    serving.reconcile()
    return serving


@pytest.fixture
def hospital(receiver, connect, base, hardware, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.accelerator, "get_memory_info", lambda _: (1, 100))  # another program fills the GPU

    def make(name: str) -> Hospital:
        draw_images(tmp_path / name, seed=ord(name[0]), images=24)
        settings = make_agent_settings(tmp_path / f"{name}-state", tmp_path / name)
        training = settings.training.model_copy(update={"epochs": 2, "batch_size": 32, "precision": hardware.precision})
        limits = settings.privacy.model_copy(update={"min_class_size": 2})
        settings = settings.model_copy(update={"training": training, "privacy": limits})
        settings.state.mkdir()
        agent = Agent(settings, connect(receiver.address, name, ledger=StateFolder(settings.state).ledger), Metrics())
        pauses = []
        monkeypatch.setattr(agent.stop, "wait", pauses.append)
        images = ImageDataset.read(tmp_path / name, ManifestOptions(classes=base.classes))
        images = images.with_splits(validation=0.1, test=0.2, seed=0)
        (policy,) = agent.client.describe().policies
        return Hospital(agent, TrainingInputs(policy, base, images), pauses, VectorInfo())

    return make


@pytest.fixture
def north(gpu, hospital, receiver):
    """A hospital whose vector is in the first release."""
    north = hospital("north")
    north.contribute()
    hospital("south").contribute()
    receiver.release()
    return north


def fill_gpu_after_first_epoch(gpu, monkeypatch) -> list[int]:
    """Let all later work run out of memory. Return a list that collects the numbers of finished epochs."""
    epochs = []

    def record(message, *arguments):
        if message.startswith("epoch "):
            epochs.append(arguments[0])
            gpu.failures = FOREVER if len(epochs) == 1 else 0

    monkeypatch.setattr(finetune.logger, "info", record)
    return epochs


def gpu_warnings(caplog) -> list[str]:
    return [
        record.message for record in caplog.records if record.levelno >= logging.WARNING and "GPU" in record.message
    ]


def test_training_retries_with_backoff_while_gpu_is_out_of_memory(gpu, hospital, monkeypatch, caplog):
    north = hospital("north")
    epochs = fill_gpu_after_first_epoch(gpu, monkeypatch)

    def wait(seconds):
        north.pauses.append(seconds)
        gpu.failures = FOREVER if len(north.pauses) < 6 else 0

    monkeypatch.setattr(north.agent.stop, "wait", wait)
    north.contribute()
    assert north.pauses == [1, 5, 15, 60, 60, 60]
    assert epochs == [1, 2]
    assert len(north.sent(EntryKind.VECTOR)) == 1
    assert gpu_warnings(caplog)[0].startswith("training waits for the GPU, and tries again in 1 s: the GPU is out of")


def test_training_that_is_too_large_for_an_idle_gpu_fails(gpu, hospital, monkeypatch):
    north = hospital("north")
    fill_gpu_after_first_epoch(gpu, monkeypatch)
    monkeypatch.setattr(torch.accelerator, "get_memory_info", lambda _: (95, 100))
    with pytest.raises(DataVectorError, match=r"otherwise idle.*batch_size.*--device cpu"):
        north.contribute()
    assert north.pauses == [1]


def test_stop_signal_interrupts_wait_for_gpu(gpu, hospital, monkeypatch):
    north = hospital("north")
    fill_gpu_after_first_epoch(gpu, monkeypatch)
    monkeypatch.setattr(north.agent.stop, "wait", lambda _: north.agent.stop.set() or True)
    with pytest.raises(Interrupted, match="waiting for the GPU"):
        north.contribute()
    assert (north.agent.state.training / CHECKPOINT_FILE).is_file()


def test_retraining_keeps_checkpoint_until_gpu_is_free(gpu, north, monkeypatch, caplog):
    epochs = fill_gpu_after_first_epoch(gpu, monkeypatch)
    with pytest.raises(GpuBusy):
        north.poll()
    assert north.pauses == [1, 5, 15, 60]
    assert "will be retried: the GPU is out of memory" in gpu_warnings(caplog)[-1]
    assert len(list(north.agent.state.retrainings.rglob(CHECKPOINT_FILE))) == 1
    gpu.failures = 0
    north.poll()
    assert epochs == [1, 2]
    assert len(north.sent(EntryKind.VECTOR)) == 2


@pytest.mark.parametrize("receiver", [0], indirect=True)
def test_federated_evaluation_waits_for_gpu_and_runs_in_float32(gpu, north, monkeypatch, caplog):
    downloads = []
    fetch = north.agent.client.fetch
    monkeypatch.setattr(north.agent.client, "fetch", lambda *args, **kwargs: downloads.append(fetch(*args, **kwargs)))
    gpu.failures = FOREVER
    with pytest.raises(GpuBusy):
        north.poll()
    assert "could not be evaluated: the GPU is out of memory" in gpu_warnings(caplog)[-1]
    assert not north.sent(EntryKind.EVALUATION)

    gpu.failures = FAILURES_PER_INFERENCE
    gpu.dtypes.clear()
    north.poll()
    (report,) = north.sent(EntryKind.EVALUATION)
    assert "validation" in report.payload
    assert gpu.dtypes.keys() == {torch.float32}
    assert downloads.count(north.agent.state.evaluation_weights) == 1


def test_evaluate_uses_configured_device_and_gpu_matches_cpu(gpu, north, receiver, tmp_path):
    settings = north.agent.settings
    check_base_model(settings, north.agent.client, north.inputs.policy)  # Downloads it into the state folder.
    release = receiver.store.release(receiver.release().name)

    def logits(device):
        gpu.dtypes.clear()
        overridden = settings.model_copy(update={"training": settings.training.model_copy(update={"device": device})})
        return evaluate(release, overridden, by=(), use_all=True, page=tmp_path / "page.html", ca=None).logits

    assert not gpu.cpu_products
    on_cpu = logits("cpu")
    assert not gpu.dtypes
    gpu.cpu_products.clear()
    on_gpu = logits("auto")
    assert len(on_gpu) == 3
    torch.testing.assert_close(on_gpu, on_cpu, atol=1e-2, rtol=0)


def test_dataset_check_times_gpu_and_keeps_verdict_when_out_of_memory(gpu, hardware, base, tmp_path):
    draw_images(tmp_path / "images", seed=0, images=30)
    settings = make_agent_settings(tmp_path / "state", tmp_path / "images")
    training = settings.training.model_copy(update={"precision": hardware.precision, "batch_size": 32})
    timed = run_check(settings.data, training, base=base.path)
    assert "a few steps were measured" in timed.costs
    assert gpu.dtypes[hardware.dtype]
    gpu.failures = FOREVER
    untimed = run_check(settings.data, training, base=base.path)
    assert (untimed.verdict, untimed.costs) == (timed.verdict, "")
