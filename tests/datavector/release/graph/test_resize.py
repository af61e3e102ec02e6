"""A release's graph resizes images the same way in ONNX Runtime and in runtimes that ignore Resize's attributes."""

from pathlib import Path

import numpy as np
import onnx
import pytest

from datavector.artifacts.base_model import BaseModelFolder
from datavector.release import MODEL_FILE, PROBES_FILE
from datavector.release.graph.onnx_graph import fill_graph, save_graph
from datavector.release.graph.onnx_session import onnx_logits, open_model
from datavector.release.graph.parity_probes import compare_logits, load_probes

PHOTOGRAPHS = ((1200, 1700), (1900, 1400), (3000, 4000))  # height, width


@pytest.fixture
def with_resize(base: BaseModelFolder, weights: Path, tmp_path: Path) -> Path:
    """The model of `tiny_release` as torch's exporter writes it."""
    save_graph(fill_graph(base, weights), tmp_path / "model.onnx", {})
    return tmp_path / "model.onnx"


def photograph(height: int, width: int) -> np.ndarray:
    """Return a coloured disc with sensor noise."""
    random = np.random.default_rng(height)
    rows, columns = np.mgrid[-1 : 1 : height * 1j, -1 : 1 : width * 1j]
    shape = np.where((rows**2 + columns**2 < 0.3)[..., None], (90, 60, 40), (220, 180, 160))
    return np.clip(shape + random.normal(0, 25, (height, width, 3)), 0, 255).astype(np.uint8)[None]


def test_release_graph_matches_exported_model_without_resize_operator(tiny_release: Path, with_resize: Path) -> None:
    assert "Resize" not in {node.op_type for node in onnx.load(tiny_release / MODEL_FILE).graph.node}
    images = [photograph(*shape) for shape in (*PHOTOGRAPHS, (9, 300), (1, 1))]
    expected = onnx_logits(open_model(with_resize), images)
    assert (
        compare_logits(expected, onnx_logits(open_model(tiny_release / MODEL_FILE), images)).max_abs_difference < 1e-4
    )


def test_openvino_matches_onnx_runtime_on_large_images(tiny_release: Path, with_resize: Path) -> None:
    openvino = pytest.importorskip("openvino", reason="no openvino: pip install openvino")

    def run_openvino(model: Path, images: list[np.ndarray]) -> list[np.ndarray]:
        config = {"INFERENCE_PRECISION_HINT": "f32"}  # the default is 16 bits on CPUs that support it
        compiled = openvino.compile_model(model, "CPU", config)
        return [compiled({"images": image})[compiled.output("logits")] for image in images]

    images = [photograph(*shape) for shape in PHOTOGRAPHS]
    expected = onnx_logits(open_model(tiny_release / MODEL_FILE), images)
    assert compare_logits(expected, run_openvino(tiny_release / MODEL_FILE, images)).max_abs_difference < 1e-4
    probes, stored = load_probes(tiny_release / PROBES_FILE)
    assert compare_logits(stored, run_openvino(tiny_release / MODEL_FILE, probes)).difference_ok
    assert not compare_logits(stored, run_openvino(with_resize, probes)).difference_ok, (
        "the probes detect a runtime that resizes differently"
    )
