"""Merges are bitwise reproducible across input order, block size, thread count and value range."""

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst

from datavector.artifacts.safetensors_io import write_tensors
from datavector.merge import MergeInput, engine, method_names, vector_set
from datavector.utils import cpu_memory
from tests.datavector.merge.helpers import float32_values, merged_bytes

# These methods depend on inner products, whose rounding depends on the block size.
BLOCK_SIZE_DEPENDENT = {"geometric-median", "model-stock"}


@pytest.fixture(scope="module")
def expected(base, inputs, tmp_path_factory):
    folder = tmp_path_factory.mktemp("expected")
    return {method: merged_bytes(base, inputs, folder / method, method) for method in method_names()}


@pytest.mark.parametrize("method", method_names())
def test_merge_output_is_identical_for_any_input_order(base, inputs, expected, tmp_path, method):
    for number, order in enumerate([inputs[::-1], inputs[2:] + inputs[:2]]):
        assert merged_bytes(base, order, tmp_path / str(number), method) == expected[method]


@pytest.mark.parametrize("method", method_names())
def test_merge_output_is_identical_without_precomputed_digests(base, inputs, expected, tmp_path, method):
    without_digests = [MergeInput(vector.path, "", vector.samples) for vector in inputs]
    assert merged_bytes(base, without_digests[::-1], tmp_path / "out", method) == expected[method]


@pytest.mark.parametrize("method", method_names())
def test_merge_output_is_identical_for_any_block_size_and_thread_count(
    base, inputs, expected, tmp_path, monkeypatch, method
):
    for block_size, blocks_per_task, threads in ((64, 2, 3), (333, 100, 1), (5000, 1, 4)):
        if method not in BLOCK_SIZE_DEPENDENT:
            monkeypatch.setattr(vector_set, "MAX_ROW_ELEMENTS", block_size)
        monkeypatch.setattr(engine, "BLOCKS_PER_TASK", blocks_per_task)
        monkeypatch.setattr(cpu_memory, "MAX_THREADS", threads)
        assert merged_bytes(base, inputs, tmp_path / str(block_size), method) == expected[method]


@pytest.mark.parametrize("method", method_names())
def test_remerge_without_one_hospital_equals_fresh_merge(base, inputs, tmp_path, method):
    """A merge keeps no state from an earlier merge into the same output path."""
    merged_bytes(base, inputs, tmp_path / "out", method)
    remerged = merged_bytes(base, inputs[:1] + inputs[2:], tmp_path / "out", method)
    assert remerged == merged_bytes(base, inputs[:1] + inputs[2:], tmp_path / "never", method)


typical_floats = st.floats(-1, 1, width=32)
huge_floats = st.floats(-(2.0**40), 2.0**40, width=32)
tiny_floats = float32_values(0.0, -0.0, 1e-45, -1e-45, 1e-38, 2.0**-46, 3 * 2.0**-46)


@pytest.mark.parametrize("method", method_names())
@settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_merge_of_extreme_values_is_finite_and_order_independent(base, tmp_path_factory, method, data):
    folder = tmp_path_factory.mktemp("values")
    inputs = []
    for index in range(data.draw(st.integers(1, 4))):
        values = data.draw(
            npst.arrays(np.float32, 24, elements=st.one_of(typical_floats, tiny_floats, huge_floats), fill=st.just(0.0))
        )
        path = folder / f"{index}"
        write_tensors(path, base.vector_layout, (np.resize(values, spec.shape) for spec in base.vector_layout.tensors))
        inputs.append(MergeInput(path))
    first = merged_bytes(base, inputs, folder / "a", method)
    assert merged_bytes(base, inputs[::-1], folder / "b", method) == first
    assert np.isfinite(np.frombuffer(first[len(base.trainable_layout.header) :], dtype="<f4")).all()
