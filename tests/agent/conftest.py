import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.settings import AgentSettings, Data, Tls
from agent.transport.client import Client
from agent.transport.upload import upload
from aggregator.resources.version import ModelVersion
from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder
from datavector.artifacts.safetensors_io import write_tensors
from datavector.artifacts.vector import open_vector, write_vector
from datavector.data import DecodedImages, ImageRecord
from datavector.utils.log import FORMATTER
from datavector.wire.names import PollResponse
from tests.datavector.training.samples import CLASSES, colour_base, noisy_colours
from tests.peers.serving import Serving, announce

VERSION = "colours-1"
BACKBONE_ID = "b" * 64
# Contents of a damaged JSON file in a state folder.
DAMAGED_JSON = (
    b"",
    b'{"sha256": "ab',
    b"\xff\xfe",
    b"[]",
    b'{"ofANewerVersion": 1}',
    b'{"sequence": "x"}',
)


class _PrintHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print(FORMATTER.format(record), flush=True)


@pytest.fixture(autouse=True)
def _log_to_stdout() -> Iterator[None]:
    """Send the agent's log to standard output, as the command does."""
    handler = _PrintHandler()
    logger = logging.getLogger("agent")
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    yield
    logger.removeHandler(handler)


@pytest.fixture(scope="session")
def base(tmp_path_factory: pytest.TempPathFactory) -> BaseModelFolder:
    model = colour_base(tmp_path_factory.mktemp("base"))
    (model.path / BASE_GRAPH_FILE).touch()  # no Job runs here
    return model


@pytest.fixture(scope="session")
def train_set() -> DecodedImages:
    return noisy_colours(26, 1)


@pytest.fixture(scope="session")
def tuned(base: BaseModelFolder, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Weights like trained ones: all have changed a little."""
    path = tmp_path_factory.mktemp("tuned") / "tuned.safetensors"
    with base.open() as pretrained:
        names = base.trainable_layout.by_name
        write_tensors(path, base.trainable_layout, (np.float32(1.01) * pretrained.read(name) for name in names))
    return path


@pytest.fixture(scope="session")
def vector(base: BaseModelFolder, tuned: Path) -> Path:
    path = tuned.with_name("vector.safetensors")
    with base.open_weights(tuned) as file:
        write_vector(path, base, {name: file.read(name) for name in file.layout.by_name}, bytes(32))
    return path


@dataclass(frozen=True)
class AggregatorWithVector:
    """A running aggregator to which north has uploaded a vector."""

    receiver: Serving
    client: Client
    base: BaseModelFolder
    vector: Path

    def release(self, *, weights: float = 1) -> PollResponse:
        """Publish north's vector, scaled by `weights`, as a version, and poll."""
        store = self.receiver.store
        (stored,) = self.receiver.records.vectors()
        entry = {"dataVector": stored.name, "hospital": "north", "digest": stored.spec.artifact.digest}
        spec = {
            "policyRef": self.base.name, "baseModelRef": self.base.digest, "method": {}, "body": BACKBONE_ID,
            "inputs": [{**entry, "sampleCount": 26}], "inputsHash": "0" * 64,
        }  # fmt: skip
        version = {"metadata": {"name": VERSION}, "spec": spec, "status": {"phase": "Ready", "last": True}}
        self.receiver.registry.add(ModelVersion.parse(version))
        self.receiver.publish()
        with self.base.open() as pretrained, open_vector(self.vector, self.base) as difference:
            layout = self.base.trainable_layout
            tensors = [pretrained.read(name) + np.float32(weights) * difference.read(name) for name in layout.by_name]
        write_tensors(store.weights(VERSION), layout, tensors)
        return self.client.poll()


@pytest.fixture
def aggregator(
    start_receiver: Callable[..., Serving], connect: Callable[..., Client], base: BaseModelFolder, vector: Path
) -> AggregatorWithVector:
    receiver = start_receiver(base)
    client = connect(receiver.address)
    upload(client, vector, announce(vector, base, class_counts=(9, 9, 8)))
    return AggregatorWithVector(receiver, client, base, vector)


@pytest.fixture
def records(tmp_path: Path) -> list[ImageRecord]:
    """Four training images, one of them corrupt, and two validation images."""
    records = []
    for number in range(6):
        path = tmp_path / "data" / f"{number}.png"
        path.parent.mkdir(exist_ok=True)
        image = Image.new("RGB", (8, 8), (40 * number, 0, 0))
        image.paste("white", (0, 0, 2, 2))  # blank images would fail the check
        image.save(path)
        records.append(ImageRecord(path, (CLASSES[number % 2],), "train" if number < 4 else "val"))
    records[0].path.write_bytes(b"no image")
    return records


def make_agent_settings(state: Path, data: Path | None = None, *, max_corrupt: float = 0.05) -> AgentSettings:
    """Build settings for an agent that never connects."""
    tls = Tls(certificate=Path("c"), key=Path("k"), ca=Path("a"))
    data_settings = Data(path=data, max_corrupt=max_corrupt, one_image_per_patient=True) if data else None
    return AgentSettings(hospital="north", aggregator="localhost:1", state=state, tls=tls, data=data_settings)
