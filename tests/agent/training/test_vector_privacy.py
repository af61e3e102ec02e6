"""What a vector leaves out: the hospital's own head, and suppressed classes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.metrics import Metrics
from agent.runtime import Agent
from agent.settings import Training
from agent.training.finetune import TrainingInputs, build_first_vector
from agent.transport.disclosure_ledger import EntryKind
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.local_layers import local_layers_path
from datavector.artifacts.vector import open_vector
from datavector.artifacts.weights_files import write_local_weights
from datavector.data import ImageDataset, ImageRecord
from datavector.training.train import TUNED_WEIGHTS_FILE
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo
from tests.agent.conftest import make_agent_settings
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.datavector.training.samples import CLASSES, noisy_colours


@pytest.fixture
def without_reference(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BaseModelFolder:
    register_tiny_dinov2(monkeypatch)
    return small_base(tmp_path / "base", CLASSES)


@pytest.fixture
def with_reference(without_reference: BaseModelFolder, tmp_path: Path) -> BaseModelFolder:
    """A base model as an agent has it: with the summary of the reference set, but without its images."""
    summary = {"images": {"dark": 10, "red": 10, "bright": 0}}
    return without_reference.with_weights(tmp_path / "warm", {}, reference_summary=summary)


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


def uploads_placeholder(agent: Agent, base: BaseModelFolder) -> bool:
    """Whether the vector's head is the placeholder: the base model's head, scaled by 0.25 to a trained head's norm."""
    with base.open() as pretrained, open_vector(agent.state.vector, base) as vector:
        base_head = pretrained.read(f"{base.head}.weight")
        head = base_head + vector.read(f"{base.head}.weight")
    # The reference set lacks the third class, whose logit must vary for an older aggregator to release the model.
    return np.allclose(head, 0.25 * np.stack([base_head[0], base_head[1], 0.1 * base_head[0]]), atol=1e-6)


def assert_local_model_is_the_trained_one(agent: Agent, base: BaseModelFolder, folder: Path) -> None:
    write_local_weights(folder / "local", base, agent.state.vector)
    with (
        base.open_weights(folder / "local") as local,
        base.open_weights(agent.state.training / TUNED_WEIGHTS_FILE) as tuned,
    ):
        for spec in base.trainable_layout.tensors:
            np.testing.assert_allclose(local.read(spec.name), tuned.read(spec.name), atol=1e-6)


def test_head_and_last_block_stay_local_with_reference_set(with_reference, tmp_path):
    agent, _ = train_hospital(tmp_path, with_reference)
    with open_vector(agent.state.vector, with_reference) as vector:
        changed = {spec.name for spec in vector.layout.tensors if vector.read(spec.name).any()}
    blocks = {name.split(".")[2] for name in changed - set(with_reference.head_tensors)}
    assert blocks == {"encoder_layer_0", "encoder_layer_1"}  # of three, and without the final norm
    assert uploads_placeholder(agent, with_reference)
    assert local_layers_path(agent.state.vector).stat().st_mode & 0o777 == 0o600
    assert_local_model_is_the_trained_one(agent, with_reference, tmp_path)


def test_head_is_uploaded_without_reference_set(without_reference, tmp_path):
    agent, _ = train_hospital(tmp_path, without_reference)
    assert not uploads_placeholder(agent, without_reference)
    assert_local_model_is_the_trained_one(agent, without_reference, tmp_path)


def test_vector_uploaded_by_older_agent_is_reused_unchanged(with_reference, tmp_path, monkeypatch):
    train_hospital(tmp_path, with_reference, bright_seed=1)  # leaves the head of another training behind
    with monkeypatch.context() as older_agent:
        older_agent.setattr(BaseModelFolder, "has_local_layers", False)
        agent, first = train_hospital(tmp_path, with_reference)
    with agent.state.ledger.sending(EntryKind.VECTOR, to="aggregator", base=first.base_digest, sha256=first.sha256):
        pass
    assert train_hospital(tmp_path, with_reference)[1] == first
    assert_local_model_is_the_trained_one(agent, with_reference, tmp_path)


def test_unsent_vector_of_older_agent_gets_placeholder_head(with_reference, tmp_path, monkeypatch):
    with monkeypatch.context() as older_agent:
        older_agent.setattr(BaseModelFolder, "has_local_layers", False)
        train_hospital(tmp_path, with_reference)
    agent, _ = train_hospital(tmp_path, with_reference)
    assert uploads_placeholder(agent, with_reference)


@pytest.mark.parametrize(("patients", "is_suppressed"), [(4, True), (5, False)])
def test_images_of_suppressed_class_do_not_change_vector(without_reference, tmp_path, capsys, patients, is_suppressed):
    first, second = (
        train_hospital(tmp_path / str(seed), without_reference, bright_seed=seed, bright_patients=patients)[1]
        for seed in (1, 2)
    )
    assert (first.class_counts[2] == 0) == is_suppressed
    assert (first.sha256 == second.sha256) == is_suppressed
    assert ("not training on bright" in capsys.readouterr().out) == is_suppressed


def test_restart_rewrites_an_unchanged_vector_only_to_make_it_private(with_reference, tmp_path):
    vector = train_hospital(tmp_path, with_reference)[0].state.vector
    inode = vector.stat().st_ino
    train_hospital(tmp_path, with_reference)
    assert vector.stat().st_ino == inode
    vector.chmod(0o660)
    train_hospital(tmp_path, with_reference)
    assert vector.stat().st_mode & 0o777 == 0o600
