"""A release's graph preprocesses images as training does, for every input option of the base model."""

import json
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnx
import pytest
import torch
from PIL import Image

from datavector.artifacts.base_model import BASE_GRAPH_FILE, BASE_WEIGHTS_FILE, Input, InputOptions
from datavector.base_creation.trace_base_model import write_graph
from datavector.data.io.resize import to_network_input
from datavector.inference.standalone_onnx import export_release
from datavector.release import MODEL_FILE, PIXELS
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.onnx_session import open_model
from datavector.release.verify import verify_release
from datavector.training.inference import run_inference
from tests.datavector.inference.raw_predictions import predict
from tests.datavector.release.samples import release_tiny, tiny, tiny_base
from tests.files.dicom import write_dicom

SHAPES = ((24, 24), (25, 24), (24, 25), (61, 20), (20, 61), (7, 9), (1, 1), (700, 3), (300, 301))
WINDOW: InputOptions = {"values": "measured", "window": (-160, 240)}
PERCENTILES: InputOptions = {"values": "measured", "percentiles": (1, 99)}


def random_image(input: Input, height: int, width: int) -> np.ndarray:
    rng = np.random.default_rng(height)
    if input.values == "measured":
        return rng.normal(0, 300, (height, width)).astype(np.float32)
    return rng.integers(0, 256, (height, width, 3), dtype=np.uint8)


@pytest.mark.parametrize(
    "input_options",
    [
        {},
        {"fit": "crop"},
        {"fit": "stretch"},
        {"values": "grey"},
        WINDOW,
        {**WINDOW, "fit": "stretch"},
        PERCENTILES,
        {**PERCENTILES, "fit": "crop"},
    ],
    ids=str,
)
def test_graph_preprocessing_matches_training_preprocessing(tmp_path: Path, input_options: InputOptions) -> None:
    base = tiny_base(tmp_path, **input_options)
    model = onnx.load(write_graph(base, tiny()), load_external_data=False)
    model.graph.output.append(onnx.helper.make_tensor_value_info(PIXELS, onnx.TensorProto.FLOAT, None))
    onnx.save(model, tmp_path / "open.onnx")
    session = open_model(tmp_path / "open.onnx")
    for height, width in SHAPES:
        image = random_image(base.input, height, width)
        (pixels,) = session.run([PIXELS], {"images": image[None]})
        decoded = image if image.ndim == 2 else Image.fromarray(image)
        if base.input.values == "grey":
            decoded = decoded.convert("L")
        rounding = 0.5 if image.ndim == 2 else 1.5  # Pillow rounds 8 bits once or twice more
        assert np.abs(pixels[0] - to_network_input(decoded, base.input)).max() <= rounding + 1e-2, (height, width)

    squares = random_image(Input(24, (0,) * 3, (1,) * 3), 5 * 24, 24).reshape(
        5, 24, 24, 3
    )  # like a stored reference set
    expected = run_inference(tiny(), base, torch.from_numpy(squares).permute(0, 3, 1, 2)).features.numpy()
    np.testing.assert_allclose(extract_features(base, tmp_path / BASE_WEIGHTS_FILE, squares), expected, atol=1e-4)
    assert (tmp_path / BASE_GRAPH_FILE).is_file()


def test_ct_release_predicts_from_dicom_hounsfield_values(tmp_path: Path) -> None:
    release = release_tiny(tmp_path, **WINDOW)
    report = verify_release(release)
    assert report.ok, report.checks
    assert "TYPE_FP32\n    dims: [ -1, -1 ]" in (release / "config.pbtxt").read_text()

    rows, columns = np.mgrid[0:60, 0:80]
    stored = (900 + 3 * rows + 2 * columns).astype(np.uint16)
    scan = write_dicom(tmp_path / "image.dcm", stored, Modality="CT", RescaleSlope=1, RescaleIntercept=-1024)
    (prediction,) = predict(release, [scan])
    values = (stored.astype(np.float32) - 1024)[None]
    (expected,) = open_model(release / MODEL_FILE).run(["probabilities"], {"images": values})
    assert list(prediction["probabilities"].values()) == pytest.approx(expected[0].tolist(), abs=3e-4)  # rounded pixels

    card = (release / "MODEL_CARD.md").read_text()
    assert "raw intensities, of which -160 is black and 240 white" in " ".join(card.split())
    program = re.findall(r"```python\n(.*?)```", card, re.DOTALL)[0]
    export_release(release, tmp_path / "model.onnx", unsigned=True)
    process = subprocess.run(
        [sys.executable, "-c", f"{program}print(probabilities.tolist())"],
        cwd=tmp_path, capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert json.loads(process.stdout) == pytest.approx(expected[0].tolist())
