"""Fine-tuning at the agent: decoding images, training a vector and building its announcement."""

import numpy as np
import pytest
from google.protobuf.json_format import MessageToJson
from PIL import Image

from agent.catalogue_file import read_history
from agent.metrics import Metrics
from agent.runtime import Agent
from agent.settings import Training
from agent.state_folder import StateFolder
from agent.training.finetune import TrainingInputs, build_first_vector, load_images
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import ImageDataset, ImageRecord
from datavector.errors import DataError, Interrupted
from datavector.wire.v1.exchange_pb2 import PolicyInfo
from tests.agent.conftest import DAMAGED_JSON, make_agent_settings
from tests.files.damage import damages


@pytest.fixture
def records(records: list[ImageRecord]) -> list[ImageRecord]:
    """The same, with images that are not blank. The first stays corrupt."""
    for seed, record in enumerate(records[1:]):
        Image.fromarray(np.random.default_rng(seed).integers(256, size=(8, 8, 3), dtype=np.uint8)).save(record.path)
    return records


def make_inputs(base: BaseModelFolder, records: list[ImageRecord]) -> TrainingInputs:
    return TrainingInputs(PolicyInfo(), base, ImageDataset(records, base.classes).identified(base.input))


def test_all_splits_are_decoded_but_only_the_requested_one_is_returned(base, records, tmp_path):
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data", max_corrupt=0.5)
    metrics = Metrics()
    (training,) = load_images(Agent(settings, None, metrics), make_inputs(base, records), ("train",))
    assert [record.path for record in training.records] == [record.path for record in records[1:4]]
    assert len(list(StateFolder(settings.state).images.glob("*.pixels"))) == 2
    assert metrics.registry.get_sample_value("datavector_agent_corrupt_images", {"split": "train"}) == 1


def test_stale_decoded_images_are_removed_from_cache(base, records, tmp_path):
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data")
    valid = records[1:]
    agent = Agent(settings, None, Metrics())
    training, validation = load_images(agent, make_inputs(base, valid), ("train", "val"))
    first = {path.name for path in StateFolder(settings.state).images.iterdir()}
    assert (len(training), len(validation), len(first)) == (3, 2, 4)
    load_images(agent, make_inputs(base, valid), ("train",))
    assert {path.name for path in StateFolder(settings.state).images.iterdir()} == first
    load_images(agent, make_inputs(base, valid[1:]), ("train", "val"))
    second = {path.name for path in StateFolder(settings.state).images.iterdir()}
    assert len(second) == 4
    sizes = [path.stat().st_size for path in StateFolder(settings.state).images.glob("*.pixels")]
    assert sizes == 2 * [validation.images.numel()]


def test_corrupt_image_limit_applies_across_all_splits(base, records, tmp_path):
    records[5].path.write_bytes(b"no image")  # 1 of 2 validation and 1 of 4 training images: 2 of 6
    inputs = make_inputs(base, records)
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data", max_corrupt=0.34)
    training, validation = load_images(Agent(settings, None, Metrics()), inputs, ("train", "val"))
    assert (len(training), len(validation)) == (3, 1)
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data", max_corrupt=0.33)
    with pytest.raises(DataError, match="2 of 6 images"):
        load_images(Agent(settings, None, Metrics()), inputs, ("train", "val"))


def test_stop_interrupts_decoding_and_leaves_no_cache_entry(base, records, tmp_path):
    agent = Agent(make_agent_settings(tmp_path / "state", tmp_path / "data", max_corrupt=0.5), None, Metrics())
    agent.stop.set()
    with pytest.raises(Interrupted, match="while processing images"):
        load_images(agent, make_inputs(base, records), ("train",))
    assert list(StateFolder(agent.settings.state).images.glob("*.json")) == []


def test_unrelated_file_in_image_cache_is_kept(base, records, tmp_path):
    agent = Agent(make_agent_settings(tmp_path / "state", tmp_path / "data", max_corrupt=0.5), None, Metrics())
    unrelated = StateFolder(agent.settings.state).images / "holiday.jpg"
    unrelated.parent.mkdir(parents=True)
    unrelated.touch()
    load_images(agent, make_inputs(base, records), ("train",))
    assert unrelated.is_file()


def test_corrupt_announcement_file_is_recreated(base, records, tmp_path, capsys):
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data")
    training = settings.training.model_copy(update={"epochs": 1, "device": "cpu"})
    agent = Agent(settings.model_copy(update={"training": training}), None, Metrics())
    inputs = TrainingInputs(PolicyInfo(last_sequence=4), base, ImageDataset(records[1:], base.classes))
    first = build_first_vector(agent, inputs)
    for content in DAMAGED_JSON:
        StateFolder(settings.state).announcement.write_bytes(content)
        assert build_first_vector(agent, inputs) == first
    assert first.size == StateFolder(settings.state).vector.stat().st_size
    assert f"{StateFolder(settings.state).announcement} cannot be read and is recreated" in capsys.readouterr().out


def test_restart_gives_same_vector_after_any_state_file_is_corrupted(base, records, tmp_path):
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data")
    training = settings.training.model_copy(update={"epochs": 1, "device": "cpu"})
    agent = Agent(settings.model_copy(update={"training": training}), None, Metrics())
    inputs = make_inputs(base, records[1:])
    first = build_first_vector(agent, inputs)
    files = [path for path in settings.state.rglob("*") if path.is_file()]
    assert len(files) == 13
    for file in {*files} - {agent.state.catalogue}:  # without that, the agent stops
        for damage in damages(file):
            assert build_first_vector(agent, inputs) == first, damage


def test_history_stays_complete_if_the_agent_ends_before_the_announcement(base, records, tmp_path, monkeypatch):
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data")
    agent = Agent(settings.model_copy(update={"training": Training(epochs=1, device="cpu")}), None, Metrics())
    build_first_vector(agent, make_inputs(base, records[2:]))
    monkeypatch.setattr(agent.state.ledger, "announcements", lambda _: [{"sampleCount": 2}])
    announcement = agent.state.announcement.read_bytes()
    build_first_vector(agent, make_inputs(base, records[1:]))
    agent.state.announcement.write_bytes(announcement)
    build_first_vector(agent, make_inputs(base, records[1:]))
    assert read_history(agent.state).whole


def test_announcement_suppresses_small_class_counts(base, records, tmp_path):
    images = [record for record in records[1:] if record.split == "train"]
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data")
    overrides = {"training": settings.training.model_copy(update={"epochs": 1, "device": "cpu"})}
    overrides["privacy"] = settings.privacy.model_copy(update={"min_class_size": 2})
    agent = Agent(settings.model_copy(update=overrides), None, Metrics())
    info = build_first_vector(agent, make_inputs(base, records[1:]))
    assert [record.label for record in images] == ["red", "dark", "red"]
    assert (list(info.class_counts), info.sample_count) == ([0, 2, 0], 2)
    overrides["privacy"] = settings.privacy.model_copy(update={"min_class_size": 3})
    agent = Agent(settings.model_copy(update=overrides), None, Metrics())
    stricter = build_first_vector(agent, make_inputs(base, records[1:]))
    assert (list(stricter.class_counts), stricter.sequence) == ([0, 0, 0], info.sequence)
    overrides["privacy"] = settings.privacy.model_copy(update={"min_class_size": 1})
    agent = Agent(settings.model_copy(update=overrides), None, Metrics())
    looser = build_first_vector(agent, make_inputs(base, records[1:]))
    assert list(looser.class_counts) == [0, 0, 0], "the aggregator keeps what was announced first"
    looser.ClearField("class_counts")  # as old agents wrote it
    StateFolder(settings.state).announcement.write_text(MessageToJson(looser))
    looser = build_first_vector(agent, make_inputs(base, records[1:]))
    assert list(looser.class_counts) == [0, 0, 0]


def test_restart_that_reuses_vector_does_not_log_training(base, records, tmp_path, capsys):
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data")
    inputs = make_inputs(base, records[1:])
    vectors = []
    for limits, has_trained in (({}, True), ({"max_retrains_per_day": 1}, False), ({"max_generation": 7}, False)):
        training = Training(epochs=1, device="cpu", **limits)
        vectors.append(
            build_first_vector(Agent(settings.model_copy(update={"training": training}), None, Metrics()), inputs)
        )
        assert ("trained on " in capsys.readouterr().out) == has_trained
    assert vectors == 3 * vectors[:1]
