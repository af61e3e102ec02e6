"""`release export`: the file agrees with the release, in other runtimes too."""

import json

import numpy as np
import onnx
import pytest
from typer.testing import CliRunner

import datavector
from datavector.commands.main import command_line
from datavector.errors import UsageError
from datavector.inference.predict import Model
from datavector.labels import Classes, multilabel_classes
from datavector.release.graph.onnx_session import open_model
from tests.datavector.release.samples import CLASSES, FINDINGS, release_of

IMAGES = np.random.default_rng(0).integers(0, 256, (3, 90, 70, 3), np.uint8)


@pytest.mark.parametrize("runtime", ["onnxruntime", "openvino"])
@pytest.mark.parametrize("classes", [Classes(CLASSES), multilabel_classes(FINDINGS), Classes(CLASSES, max_images=8)])
def test_exported_file_computes_the_releases_outputs(classes, runtime, tmp_path):
    module = pytest.importorskip(runtime)
    release, file = release_of(tmp_path, classes), tmp_path / "model.onnx"
    names = datavector.export_release(release, file, unsigned=True)
    onnx.checker.check_model(file, full_check=True)
    if runtime == "openvino":
        result = module.compile_model(file, "CPU", {"INFERENCE_PRECISION_HINT": "f32"})({"images": IMAGES})
        outputs = [result[name] for name in names]
    else:
        outputs = open_model(file).run(names, {"images": IMAGES})
    assert names == ["logits", "probabilities", *(["image_probabilities", "image_weights"] * classes.is_case_level)]
    for actual, expected in zip(outputs, Model.open(release, None).run(IMAGES).values(), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-4)


def test_metadata_describe_the_model_and_the_files_limits(tiny_release, tmp_path):
    datavector.export_release(tiny_release, tmp_path / "model.onnx", unsigned=True)
    metadata = open_model(tmp_path / "model.onnx").get_modelmeta().custom_metadata_map
    assert json.loads(metadata["labels"]) == [*json.loads(metadata["thresholds"])] == [*CLASSES]
    assert "unsigned" in metadata["notice"]


def test_altered_release_is_not_exported(release_copy, tmp_path):
    (release_copy / "labels.txt").write_text("other")
    with pytest.raises(datavector.DataVectorError, match="does not verify"):
        datavector.export_release(release_copy, tmp_path / "model.onnx", unsigned=True)
    assert not (tmp_path / "model.onnx").exists()


def test_release_is_never_overwritten(release_copy):
    with pytest.raises(datavector.DataVectorError, match="inside the release"):
        datavector.export_release(release_copy, release_copy / "1/model.onnx", unsigned=True)


def export_for_triton(release, folder):
    return CliRunner().invoke(
        command_line(), ["release", "export", "--triton", "--unsigned", str(release), str(folder)]
    )


def test_folder_for_triton_is_never_written_over_another(release_copy, tiny_release):
    for folder in (release_copy, tiny_release / "new"):
        assert isinstance(export_for_triton(tiny_release, folder).exception, UsageError)
