"""A simulation stops for whatever fails `datavector check`."""

import shutil

import pytest

import datavector
from datavector.errors import DataError
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2
from tests.files.graph_cache import write_graph_cached
from tests.integration.conftest import draw_images


@pytest.fixture
def simulate(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("datavector.base_creation.create_and_warm_start.write_graph", write_graph_cached)
    for seed, name in enumerate(("north", "south", "test")):
        draw_images(tmp_path / name, seed=seed, images=15)

    def run(*sources, test):
        options = {"architecture": ARCHITECTURE, "weights": "random", "size": 42, "output": tmp_path / "out"}
        datavector.simulate([tmp_path / source for source in sources], test=tmp_path / test, **options)

    return run


@pytest.mark.parametrize(("original", "copy"), [("north", "north"), ("north", "south"), ("north", "test")])
def test_image_with_two_labels_is_refused_wherever_its_copies_are(simulate, tmp_path, original, copy):
    shutil.copy(min((tmp_path / original / "nevus").iterdir()), tmp_path / copy / "melanoma/copy.png")
    with pytest.raises(DataError, match="1 image has two labels"):
        simulate("north", "south", test="test")


def test_test_patient_who_also_trains_is_refused(simulate, tmp_path):
    for name in ("north", "south", "test"):
        files = sorted((tmp_path / name).rglob("*.png"))
        patients = [f"{name}{number}" for number in range(len(files))]
        patients[0] = "north0" if name == "test" else patients[0]
        rows = [f"{file},{file.parent.name},{patient}" for file, patient in zip(files, patients, strict=True)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["file,label,patient", *rows]))
    with pytest.raises(DataError, match="1 patient has images in both training and test data"):
        simulate("north.csv", "south.csv", test="test.csv")
