"""A vector's noise, and what stays at the hospital: the noise's secret, the own model, and suppressed classes."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.metrics import Metrics
from agent.runtime import Agent
from agent.settings import Training
from agent.state_folder import BACKUP_FILES
from agent.training.finetune import TrainingInputs, build_first_vector
from agent.transport.disclosure_ledger import EntryKind
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import open_vector
from datavector.artifacts.vector_noise import noise_scales
from datavector.data import ImageDataset, ImageRecord
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo
from datavector.wire.v1.exchange_pb2 import Training as TrainingUsed
from tests.agent.conftest import make_agent_settings
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.datavector.training.samples import CLASSES, noisy_colours


@pytest.fixture
def base(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BaseModelFolder:
    register_tiny_dinov2(monkeypatch)
    return small_base(tmp_path / "base", CLASSES, measured_noise=0.08)


def train_hospital(
    folder: Path, base: BaseModelFolder, *, bright_seed: int = 0, bright_patients: int = 6
) -> tuple[Agent, VectorInfo]:
    """Train on six images per class, one per patient. The bright images belong to `bright_patients` patients."""
    (folder / "data").mkdir(parents=True, exist_ok=True)
    records = []
    for number in range(18):
        label = CLASSES[number % 3]
        pixels = noisy_colours(18, bright_seed if label == "bright" else 0).images[number]
        path = folder / "data" / f"{number:02}.png"
        Image.fromarray(pixels.permute(1, 2, 0).numpy()).save(path)
        patient = number // 3 % bright_patients if label == "bright" else number
        records.append(replace(ImageRecord(path, (label,), "train"), group=f"{label}-{patient}"))
    settings = make_agent_settings(folder / "state", folder / "data")
    agent = Agent(settings.model_copy(update={"training": Training(epochs=1, device="cpu")}), None, Metrics())
    return agent, build_first_vector(agent, TrainingInputs(PolicyInfo(), base, ImageDataset(records, base.classes)))


def record_as_sent(agent: Agent, vector: VectorInfo) -> None:
    with agent.state.ledger.sending(EntryKind.VECTOR, to="aggregator", base=vector.base_digest, sha256=vector.sha256):
        pass


def test_vector_has_the_recipes_noise_and_no_head_and_announces_its_training(base, tmp_path):
    agent, info = train_hospital(tmp_path, base)
    scales = noise_scales(base)
    with base.open() as start, base.open_weights(agent.state.tuned_weights) as tuned:
        deltas = {name: tuned.read(name) - start.read(name) for name in tuned.layout.by_name}
    with open_vector(agent.state.vector, base) as vector:
        noise = {name: vector.read(name) - delta for name, delta in deltas.items()}
        assert not any(vector.read(name).any() for name in base.head_tensors)
    assert {name for name in noise if noise[name].any()} == scales.keys()
    assert np.concatenate([noise[name].ravel() / scales[name] for name in scales]).std() == pytest.approx(1, abs=0.03)
    assert info.training == TrainingUsed(epochs=1, steps=1, learning_rate=base.recipe.learning_rate, noise=0.08)


def test_base_model_that_differs_only_in_its_noise_gets_other_weights(base, tmp_path):
    agent, first = train_hospital(tmp_path, base)
    record_as_sent(agent, first)
    weights = agent.state.tuned_weights.read_bytes()
    with base.open() as file:
        tensors = {name: file.read(name) for name in file.layout.by_name}
    noisier = replace(base, recipe=replace(base.recipe, noise=0.16)).with_weights(tmp_path / "noisier", tensors)
    train_hospital(tmp_path, noisier)
    assert agent.state.tuned_weights.read_bytes() != weights


def test_own_model_has_the_trained_weights_and_a_head_of_its_own(base, tmp_path):
    agent, info = train_hospital(tmp_path, base)
    path = agent.state.find_own_model(base, info)
    with base.open_weights(path) as own_model, base.open_weights(agent.state.tuned_weights) as tuned:
        changed = {
            name for name in own_model.layout.by_name if not np.array_equal(own_model.read(name), tuned.read(name))
        }
    assert changed == {*base.head_tensors}
    assert path.stat().st_mode & 0o777 == 0o600
    agent, info = train_hospital(tmp_path, base, bright_seed=1)
    assert [*agent.state.training.glob("own-*")] == [agent.state.find_own_model(base, info)] != [path]


def test_hospitals_with_equal_images_and_settings_have_other_noise(base, tmp_path):
    (north, first), (south, second) = (train_hospital(tmp_path / name, base) for name in ("north", "south"))
    assert north.state.tuned_weights.read_bytes() == south.state.tuned_weights.read_bytes()
    assert first.sha256 != second.sha256


def test_backup_gives_the_same_vector_again(base, tmp_path):
    agent, first = train_hospital(tmp_path, base)
    record_as_sent(agent, first)
    for path in agent.state.root.iterdir():
        if path.name not in BACKUP_FILES:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    assert train_hospital(tmp_path, base)[1].sha256 == first.sha256


def test_sent_weights_never_get_other_noise_after_the_secret_is_lost(base, tmp_path):
    agent, first = train_hospital(tmp_path, base)
    record_as_sent(agent, first)
    weights = agent.state.tuned_weights.read_bytes()
    agent.state.identity.unlink()
    second = train_hospital(tmp_path, base)[1]
    assert agent.state.tuned_weights.read_bytes() != weights
    assert train_hospital(tmp_path, base)[1] == second


@pytest.mark.parametrize(("patients", "is_suppressed"), [(4, True), (5, False)])
def test_images_of_suppressed_class_do_not_change_vector(base, tmp_path, capsys, patients, is_suppressed):
    first, second = (train_hospital(tmp_path, base, bright_seed=seed, bright_patients=patients)[1] for seed in (1, 2))
    assert (first.class_counts[2] == 0) == is_suppressed
    assert (first.sha256 == second.sha256) == is_suppressed
    assert ("not training on bright" in capsys.readouterr().out) == is_suppressed


def test_restart_rewrites_an_unchanged_vector_only_to_make_it_private(base, tmp_path):
    vector = train_hospital(tmp_path, base)[0].state.vector
    inode = vector.stat().st_ino
    train_hospital(tmp_path, base)
    assert vector.stat().st_ino == inode
    vector.chmod(0o660)
    train_hospital(tmp_path, base)
    assert vector.stat().st_mode & 0o777 == 0o600
