import pytest

import datavector
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2
from tests.files.graph_cache import write_graph_cached
from tests.integration.conftest import draw_images

HOSPITALS = ("north", "south")
TINY_MODEL_OPTIONS = {"architecture": ARCHITECTURE, "weights": "random", "size": 42, "epochs": 1}


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    folder = tmp_path_factory.mktemp("images")
    for seed, name in enumerate((*HOSPITALS, "test", "aggregator")):
        draw_images(folder / name, seed=seed, images=30 if name in HOSPITALS else 12)
    return folder


@pytest.fixture
def simulate(images, tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("datavector.base_creation.create_and_warm_start.write_graph", write_graph_cached)

    def run(data=tuple(images / name for name in HOSPITALS), **options):
        return datavector.simulate(
            data, **{"test": images / "test", "output": tmp_path / "out", **TINY_MODEL_OPTIONS, **options}
        )

    return run
