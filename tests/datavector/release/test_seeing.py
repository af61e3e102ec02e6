"""A release sees images as training saw them, whatever their base model says of how."""

from __future__ import annotations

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
from datavector.data.io.resize import to_network_input
from datavector.release import MODEL_FILE
from datavector.release.export import write_graph
from datavector.release.onnx_graph import PIXELS, extract_features
from datavector.release.onnx_session import open_model
from datavector.release.predict import predict
from datavector.release.verify import verify_release
from datavector.training.inference import run_inference
from tests.datavector.release.samples import release_tiny, tiny, tiny_base
from tests.dicom import write_dicom

pytestmark = pytest.mark.slow

SHAPES = ((24, 24), (25, 24), (24, 25), (61, 20), (20, 61), (7, 9), (1, 1), (700, 3), (300, 301))
WINDOW: InputOptions = {"values": "measured", "window": (-160, 240)}
PERCENTILES: InputOptions = {"values": "measured", "percentiles": (1, 99)}


def draw(input: Input, height: int, width: int) -> np.ndarray:
    rng = np.random.default_rng(height)
    if input.values == "measured":
        return rng.normal(0, 300, (height, width)).astype(np.float32)
    return rng.integers(0, 256, (height, width, 3), dtype=np.uint8)


@pytest.mark.parametrize(
    "seeing",
    [
        {},
        pytest.param({"fit": "crop"}, marks=pytest.mark.slow),
        pytest.param({"fit": "stretch"}, marks=pytest.mark.slow),
        pytest.param({"values": "grey"}, marks=pytest.mark.slow),
        pytest.param(WINDOW, marks=pytest.mark.slow),
        pytest.param({**WINDOW, "fit": "stretch"}, marks=pytest.mark.slow),
        pytest.param(PERCENTILES, marks=pytest.mark.slow),
        {**PERCENTILES, "fit": "crop"},
    ],
    ids=str,
)
def test_the_graph_sees_what_training_sees(tmp_path: Path, seeing: InputOptions) -> None:
    base = tiny_base(tmp_path, **seeing)
    model = onnx.load(write_graph(base, tiny()), load_external_data=False)
    model.graph.output.append(onnx.helper.make_tensor_value_info(PIXELS, onnx.TensorProto.FLOAT, None))
    onnx.save(model, tmp_path / "open.onnx")
    session = open_model(tmp_path / "open.onnx")
    for height, width in SHAPES:
        image = draw(base.input, height, width)
        (found,) = session.run([PIXELS], {"images": image[None]})
        picture = image if image.ndim == 2 else Image.fromarray(image)
        if base.input.values == "grey":
            picture = picture.convert("L")
        rounding = 0.5 if image.ndim == 2 else 1.5  # Pillow rounds 8 bits once or twice more
        assert np.abs(found[0] - to_network_input(picture, base.input)).max() <= rounding + 1e-2, (height, width)

    squares = draw(Input(24, (0,) * 3, (1,) * 3), 5 * 24, 24).reshape(5, 24, 24, 3)  # as they lie beside a base model
    expected = run_inference(tiny(), base, torch.from_numpy(squares).permute(0, 3, 1, 2)).features.numpy()
    np.testing.assert_allclose(extract_features(base, tmp_path / BASE_WEIGHTS_FILE, squares), expected, atol=1e-4)
    assert (tmp_path / BASE_GRAPH_FILE).is_file()


def test_a_release_for_ct_takes_dicom_files_and_their_values(tmp_path: Path) -> None:
    release = release_tiny(tmp_path, **WINDOW)
    report = verify_release(release)
    assert report.ok, report.checks
    assert "TYPE_FP32\n    dims: [ -1, -1 ]" in (release / "config.pbtxt").read_text()

    rows, columns = np.mgrid[0:60, 0:80]
    stored = (900 + 3 * rows + 2 * columns).astype(np.uint16)
    scan = write_dicom(tmp_path / "image.dcm", stored, Modality="CT", RescaleSlope=1, RescaleIntercept=-1024)
    (answer,) = predict(release, [scan])
    values = (stored.astype(np.float32) - 1024)[None]
    (expected,) = open_model(release / MODEL_FILE).run(["probabilities"], {"images": values})
    assert list(answer["probabilities"].values()) == pytest.approx(expected[0].tolist())

    card = (release / "MODEL_CARD.md").read_text()
    assert "measured values, of which -160 is black and 240 white" in " ".join(card.split())
    program = re.findall(r"```python\n(.*?)```", card, re.DOTALL)[0].replace('"1/', f'"{release}/1/')
    shown = subprocess.run(
        [sys.executable, "-c", f"{program}print(probabilities.tolist())"],
        cwd=tmp_path, capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert json.loads(shown.stdout) == pytest.approx(expected[0].tolist())
