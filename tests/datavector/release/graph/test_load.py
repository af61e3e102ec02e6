"""Stored releases get today's graph and threshold names when they are read."""

import json
from pathlib import Path

import numpy as np
import pytest
from google.protobuf import text_format
from tritonclient.grpc.model_config_pb2 import ModelConfig

from datavector.errors import ReleaseError
from datavector.inference.predict import Model
from datavector.release import DESCRIPTION_FILE, MODEL_FILE, PIXELS
from datavector.release.graph.load import load_graph
from datavector.release.graph.onnx_session import open_model
from datavector.release.lineage import read_description, thresholds
from datavector.release.triton_model import copy_for_triton
from tests.files.dicom import write_dicom
from tests.released.recording import unpack


def recorded_release(name: str, folder: Path) -> Path:
    unpack(name, folder)
    return folder / "release"


def test_first_format_takes_pixels_like_any_other(tmp_path):
    release = recorded_release("609bb02", tmp_path)
    model = Model.open(release, None, use_gpu=False)
    assert (model.input.size, model.input.fit, model.input.orient_dicom) == (32, "stretch", False)
    images = np.random.default_rng(0).integers(0, 256, (2, 32, 32, 3), np.uint8)
    (expected,) = open_model(release / MODEL_FILE).run(["logits"], {"images": images})
    batch = model.batch_from_pixels(images.transpose(0, 3, 1, 2))
    assert batch.tensor == PIXELS
    np.testing.assert_allclose(model.run(*batch)["logits"], expected, atol=1e-5)


@pytest.mark.parametrize(("name", "dims"), [("f1e9f8d", [1]), ("fd211c7-cases", [-1, 1])])
def test_undeclared_score_is_declared_to_inference_and_to_triton(tmp_path, name, dims):
    release = recorded_release(name, tmp_path)
    assert "unfamiliar" not in [output.name for output in open_model(release / MODEL_FILE).get_outputs()]
    copy = tmp_path / "triton"
    copy.mkdir()
    copy_for_triton(release, copy, copy / MODEL_FILE)
    config = text_format.Parse((copy / "config.pbtxt").read_text(), ModelConfig())
    outputs = [output.name for output in open_model(copy / MODEL_FILE).get_outputs()]
    assert [output.name for output in config.output] == outputs == Model.open(release, None, use_gpu=False).outputs
    assert (config.output[-1].name, list(config.output[-1].dims)) == ("unfamiliar", dims)


@pytest.mark.parametrize("name", ["d6fc5a7", "d6fc5a7-multilabel", "fd211c7-cases", "7a039ed"])
def test_each_threshold_is_read_once_under_its_current_name(tmp_path, name):
    release = recorded_release(name, tmp_path)
    stored = json.loads((release / DESCRIPTION_FILE).read_text())["evaluation"]["byClass"][0]["points"]
    description = read_description(release)
    assert thresholds(description)[description["classes"][0]] == {
        "sensitivity95": stored["screening"]["threshold"],
        "specificity90": stored["confirming"]["threshold"],
    }
    assert '"screening"' not in json.dumps(description)


def test_only_a_new_release_turns_a_prone_slice(tiny_release, tmp_path):
    pixels = np.random.default_rng(0).integers(0, 256, (32, 32), np.uint8)
    supine = write_dicom(tmp_path / "supine.dcm", pixels, ImageOrientationPatient=[1, 0, 0, 0, 1, 0])
    prone = write_dicom(tmp_path / "prone.dcm", pixels[::-1, ::-1], ImageOrientationPatient=[-1, 0, 0, 0, -1, 0])
    for release, is_turned in ((tiny_release, True), (recorded_release("7a039ed", tmp_path), False)):
        model = Model.open(release, None, use_gpu=False)
        assert np.array_equal(model.batch_from_file(supine).images, model.batch_from_file(prone).images) == is_turned


@pytest.mark.parametrize("length", [1, 100, -1])
def test_truncated_model_is_refused(tiny_release, length):
    with pytest.raises(ReleaseError, match="is no ONNX model"):
        load_graph(tiny_release, (tiny_release / MODEL_FILE).read_bytes()[:length])
