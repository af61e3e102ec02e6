"""The same vectors give the same bytes: in any order, in any blocks, by any number of threads, at any magnitude."""

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst

from datavector.artifacts.safetensors_io import write_tensors
from datavector.merge import MergeInput, engine, method_names, vector_set
from datavector.utils import cpu_memory as pool
from tests.datavector.merge.small import float32_values, merged_bytes

# Their weights follow from inner products, which are added block by block.
BY_INNER_PRODUCTS = {"geometric-median", "model-stock"}


@pytest.fixture(scope="module")
def expected(base, inputs, tmp_path_factory):
    folder = tmp_path_factory.mktemp("expected")
    return {method: merged_bytes(base, inputs, folder / method, method) for method in method_names()}


@pytest.mark.parametrize("method", method_names())
def test_in_any_order(base, inputs, expected, tmp_path, method):
    for number, order in enumerate([inputs[::-1], inputs[2:] + inputs[:2]]):
        assert merged_bytes(base, order, tmp_path / str(number), method) == expected[method]


@pytest.mark.parametrize("method", method_names())
def test_whether_or_not_somebody_has_computed_the_digests(base, inputs, expected, tmp_path, method):
    bare = [MergeInput(each.path, "", each.samples) for each in inputs]
    assert merged_bytes(base, bare[::-1], tmp_path / "out", method) == expected[method]


@pytest.mark.parametrize("method", method_names())
def test_in_any_blocks_and_threads(base, inputs, expected, tmp_path, monkeypatch, method):
    for length, run, threads in ((64, 2, 3), (333, 100, 1), (5000, 1, 4)):
        if method not in BY_INNER_PRODUCTS:
            monkeypatch.setattr(vector_set, "MAX_ROW_ELEMENTS", length)
        monkeypatch.setattr(engine, "BLOCKS_PER_TASK", run)
        monkeypatch.setattr(pool, "MAX_THREADS", threads)
        assert merged_bytes(base, inputs, tmp_path / str(length), method) == expected[method]


@pytest.mark.parametrize("method", method_names())
def test_one_hospital_taken_out_leaves_what_would_have_been_without_it(base, inputs, tmp_path, method):
    """A merge keeps nothing of an earlier one: the others, merged after five were, and merged by themselves."""
    merged_bytes(base, inputs, tmp_path / "out", method)
    after = merged_bytes(base, inputs[:1] + inputs[2:], tmp_path / "out", method)
    assert after == merged_bytes(base, inputs[:1] + inputs[2:], tmp_path / "never", method)


usual = st.floats(-1, 1, width=32)
huge = st.floats(-(2.0**40), 2.0**40, width=32)
tiny = float32_values(0.0, -0.0, 1e-45, -1e-45, 1e-38, 2.0**-46, 3 * 2.0**-46)


@pytest.mark.slow
@pytest.mark.parametrize("method", method_names())
@settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_whatever_the_values_any_order_gives_the_same_finite_bytes(base, tmp_path_factory, method, data):
    folder = tmp_path_factory.mktemp("values")
    inputs = []
    for index in range(data.draw(st.integers(1, 4))):
        drawn = data.draw(npst.arrays(np.float32, 24, elements=st.one_of(usual, tiny, huge), fill=st.just(0.0)))
        path = folder / f"{index}"
        write_tensors(path, base.vector_layout, (np.resize(drawn, each.shape) for each in base.layout.tensors))
        inputs.append(MergeInput(path))
    first = merged_bytes(base, inputs, folder / "a", method)
    assert merged_bytes(base, inputs[::-1], folder / "b", method) == first
    assert np.isfinite(np.frombuffer(first[len(base.layout.header) :], dtype="<f4")).all()
