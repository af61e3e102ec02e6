"""The two halves of a release's graph."""

import numpy as np
import onnx
import pytest

from datavector.errors import ReleaseError
from datavector.inference.predict import Model
from datavector.release import MODEL_FILE
from datavector.release.graph.onnx_session import open_model
from datavector.release.graph.subgraph import split_at_pixels


def test_halves_compute_the_whole_graph_and_only_one_has_weights(tiny_release):
    whole = (tiny_release / MODEL_FILE).read_bytes()
    resizing, network = split_at_pixels(onnx.load_from_string(whole))
    images = np.random.default_rng(0).integers(0, 256, (3, 50, 31, 3), np.uint8)
    (pixels,) = open_model(resizing).run(["pixels"], {"images": images})
    expected = open_model(whole).run(None, {"images": images})
    np.testing.assert_allclose(open_model(network).run(None, {"pixels": pixels}), expected, atol=1e-6)
    names = [tensor.name for tensor in onnx.load_from_string(resizing).graph.initializer]
    assert names
    assert not [name for name in names if name.startswith("network.")]


def test_loaded_model_keeps_no_copy_of_its_file(tiny_release):
    session = Model.open(tiny_release, None, use_gpu=False).session
    assert max(len(value) for value in (b"", *vars(session._network).values()) if isinstance(value, bytes)) == 0


def test_branch_keeps_the_tensors_that_it_reads():
    model = onnx.parser.parse_model("""
        <ir_version: 9, opset_import: ["": 20]>
        branching (float[N] images, float[1] factor) => (float[N] logits) <float[1] factor = {3}, bool is_on = {1}> {
            pixels = Abs (images)
            scaled = Mul (pixels, factor)
            logits = If (is_on) <
                then_branch = on () => (float[N] kept) { kept = Identity (scaled) },
                else_branch = off () => (float[N] negated) { negated = Neg (scaled) }
            >
        }""")
    _, network = split_at_pixels(model)
    assert open_model(network).run(None, {"pixels": np.float32([2])})[0].tolist() == [6]


def test_model_without_pixels_is_refused():
    with pytest.raises(ReleaseError, match="no tensor 'pixels'"):
        split_at_pixels(onnx.ModelProto())
