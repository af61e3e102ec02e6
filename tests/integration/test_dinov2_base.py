"""`dinov2_base` with its real weights, from the base model to the exported ONNX file."""

import numpy as np
import onnxruntime
import pytest
from PIL import Image
from typer.testing import CliRunner

from datavector import simulate
from datavector.base_creation.pretrained import find_weights
from datavector.commands.main import command_line
from datavector.errors import BaseModelError
from tests.datavector.inference.raw_predictions import predict
from tests.integration.conftest import draw_images


def run(*arguments):
    result = CliRunner().invoke(command_line(), [*map(str, arguments)])
    assert result.exit_code == 0, result.output


def test_two_hospitals_train_a_model_whose_export_predicts_as_its_release(tmp_path):
    try:
        find_weights("dinov2_base", None)
    except BaseModelError as error:
        pytest.skip(error.message)
    folders = [tmp_path / name for name in ("north", "south", "reference", "test")]
    for seed, folder in enumerate(folders):
        draw_images(folder, seed=seed)
    *hospitals, reference, test = folders
    base = tmp_path / "base"
    run("base", "create", "--architecture", "dinov2_base", "--size", 56, "--images", reference, "--output", base,
        "--epochs", 2)  # fmt: skip
    result = simulate(hospitals, test=test, base=base, output=tmp_path / "out", rows="merged", generations=0)
    assert result.merged.auroc.value > 0.9

    run("release", "export", "--unsigned", result.release, tmp_path / "model.onnx")
    image = tmp_path / "input-size.png"  # the graph resizes without rounding, unlike `predict`
    Image.open(min(test.rglob("*.png"))).resize((56, 56)).save(image)
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx", providers=["CPUExecutionProvider"])
    (probabilities,) = session.run(["probabilities"], {"images": np.asarray(Image.open(image).convert("RGB"))[None]})
    (prediction,) = predict(result.release, [image])
    assert probabilities[0].tolist() == pytest.approx([*prediction["probabilities"].values()], abs=1e-5)
