"""The two halves of a release's graph."""

import numpy as np
import onnx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from datavector.inference.predict import Model
from datavector.release import MODEL_FILE
from datavector.release.graph.onnx_session import open_model
from datavector.release.graph.split import split_at_pixels


def test_halves_compute_the_whole_graph_and_only_one_has_weights(tiny_release):
    whole = (tiny_release / MODEL_FILE).read_bytes()
    resizing, network = split_at_pixels(whole)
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


@pytest.mark.parametrize("length", [0, 1, 100, -1])
def test_truncated_model_is_left_to_onnx_runtime(tiny_release, length):
    content = (tiny_release / MODEL_FILE).read_bytes()[:length]
    assert split_at_pixels(content) == (None, content)


@settings(derandomize=True)
@given(st.binary(max_size=50))
def test_other_bytes_are_left_to_onnx_runtime(content):
    assert split_at_pixels(content) == (None, content)
