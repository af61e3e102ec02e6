"""Every merge method against an independent reference implementation on whole float64 arrays."""

from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst

from datavector.artifacts.safetensors_io import TensorSpec
from datavector.errors import ConfigError, DataVectorError
from datavector.merge import MergeInput, configure_method, method_names
from datavector.merge.methods.model_stock import interpolation_ratios
from datavector.merge.methods.rescaled_mean import rescaling_factor
from datavector.merge.methods.ties import kth_largest_magnitude
from tests.datavector.merge.helpers import as_matrix, flatten, merged_bytes, read_deltas, read_tensors

HOSPITALS = 5


def weighted_sum(taus, weights):
    return {name: sum(w * tau[name] for w, tau in zip(weights, taus, strict=True)) for name in taus[0]}


def reference_ties(taus, density=0.2):
    merged = {}
    for name in taus[0]:
        trimmed = []
        for tau in taus:
            magnitudes = np.sort(np.abs(tau[name]).reshape(-1))
            threshold = magnitudes[-max(1, int(density * magnitudes.size))]
            trimmed.append(np.where(np.abs(tau[name]) >= threshold, tau[name], 0))
        sign = np.where(np.sum(trimmed, axis=0) >= 0, 1, -1)
        agreeing = [np.where(np.sign(delta) == sign, delta, 0) for delta in trimmed]
        merged[name] = np.sum(agreeing, axis=0) / np.maximum(np.sum([delta != 0 for delta in agreeing], axis=0), 1)
    return merged


def reference_iso_c(taus):
    merged = {}
    for name in taus[0]:
        total = np.sum([tau[name] for tau in taus], axis=0)
        if (rows := as_matrix(total)) is not None:
            u, s, v = np.linalg.svd(rows, full_matrices=False)
            total = (np.sqrt((s**2).mean()) * u @ v).reshape(total.shape)
        merged[name] = total
    return merged


def reference_geometric_median(taus):
    points = np.stack([flatten(tau) for tau in taus])
    centre = points.mean(axis=0)
    weights = np.zeros(len(points))
    for _ in range(2000):
        inverse = 1 / np.linalg.norm(points - centre, axis=1)
        weights = inverse / inverse.sum()
        centre = weights @ points
    return weighted_sum(taus, weights)


def reference_krum(taus, byzantine=1):
    points = np.stack([flatten(tau) for tau in taus])
    distances = np.linalg.norm(points[:, None] - points[None], axis=2) ** 2
    neighbours = len(points) - byzantine - 2
    return taus[int(np.argmin([np.sort(row)[1 : neighbours + 1].sum() for row in distances]))]


def reference_model_stock(taus):
    merged = {}
    for name in taus[0]:
        rows = [tau[name].reshape(-1) for tau in taus]
        pairs = [(a, b) for index, a in enumerate(rows) for b in rows[index + 1 :]]
        cosine = max(0, np.mean([a @ b / (np.linalg.norm(a) * np.linalg.norm(b)) for a, b in pairs]))
        ratio = len(taus) * cosine / (1 + (len(taus) - 1) * cosine)
        merged[name] = ratio * np.mean([tau[name] for tau in taus], axis=0)
    return merged


def reference_rescaled_mean(taus):
    points = np.stack([flatten(tau) for tau in taus])
    factor = np.sqrt(np.mean(np.linalg.norm(points, axis=1) ** 2)) / np.linalg.norm(points.mean(axis=0))
    return weighted_sum(taus, [round(factor, 3) / len(taus)] * len(taus))


def reference_trimmed_mean(taus, cut):
    ordered = {name: np.sort([tau[name] for tau in taus], axis=0) for name in taus[0]}
    return {name: values[cut : len(taus) - cut].mean(axis=0) for name, values in ordered.items()}


REFERENCES = {
    "mean": lambda taus, _: weighted_sum(taus, [1 / HOSPITALS] * HOSPITALS),
    "sum": lambda taus, _: weighted_sum(taus, [1] * HOSPITALS),
    "scaled-sum": lambda taus, _: weighted_sum(taus, [HOSPITALS**-0.5] * HOSPITALS),
    "weighted-mean": lambda taus, inputs: weighted_sum(
        taus, [vector.samples / sum(other.samples for other in inputs) for vector in inputs]
    ),
    "rescaled-mean": lambda taus, _: reference_rescaled_mean(taus),
    "ties": lambda taus, _: reference_ties(taus),
    "iso-c": lambda taus, _: reference_iso_c(taus),
    "trimmed-mean": lambda taus, _: reference_trimmed_mean(taus, 1),
    "median": lambda taus, _: {name: np.median([tau[name] for tau in taus], axis=0) for name in taus[0]},
    "geometric-median": lambda taus, _: reference_geometric_median(taus),
    "krum": lambda taus, _: reference_krum(taus),
    "model-stock": lambda taus, _: reference_model_stock(taus),
}


@pytest.mark.parametrize("method", REFERENCES)
def test_merge_method_matches_reference_implementation(base, inputs, tmp_path, method):
    expected = REFERENCES[method]([read_deltas(vector, base) for vector in inputs], inputs)
    merged_bytes(base, inputs, tmp_path / "out", method)
    pretrained = read_tensors(base.path / "base.safetensors", base.layout)
    actual = read_tensors(tmp_path / "out", base.trainable_layout)
    for name, delta in expected.items():
        np.testing.assert_allclose(actual[name], pretrained[name] + delta, rtol=2e-6, atol=2e-6, err_msg=name)


def test_model_stock_ratio_is_zero_for_opposed_vectors():
    gram = np.array([[1, -0.999_999], [-0.999_999, 1]])
    vectors = SimpleNamespace(tensors=[TensorSpec("bias", (5,))], gram_of=lambda _: gram)
    assert interpolation_ratios(vectors) == {"bias": 0}


@pytest.mark.parametrize(
    ("gram", "factor"),
    [
        (np.ones((4, 4)), 1),
        (np.eye(4), 2),
        (np.eye(40), 3),
        (np.array([[1, -1], [-1, 1]]), 1.414),
        (np.zeros((4, 4)), 2),
    ],
    ids=["identical", "orthogonal", "many", "opposed", "zero"],
)
def test_rescaled_mean_factor_is_capped(gram, factor):
    assert rescaling_factor(SimpleNamespace(gram=gram)) == factor


def test_every_merge_method_except_dare_has_a_reference_implementation():
    assert set(method_names()) == {*REFERENCES, "dare"}


def test_dare_drops_by_density_rescales_and_is_reproducible_per_seed(base, inputs, tmp_path):
    first = inputs[:1]
    tau = read_tensors(first[0].path, base.vector_layout)["wide.weight"].astype(float)
    pretrained = read_tensors(base.path / "base.safetensors", base.layout)["wide.weight"]

    def dare_delta(name, seed, density=0.25):
        merged_bytes(base, first, tmp_path / name, "dare", density=density, seed=seed)
        return read_tensors(tmp_path / name, base.trainable_layout)["wide.weight"].astype(float) - pretrained

    delta = dare_delta("a", 1)
    same_seed = dare_delta("b", 1)
    other_seed = dare_delta("c", 2)
    kept = np.abs(delta) > 1e-5
    np.testing.assert_array_equal(delta, same_seed)
    assert 0.2 < kept.mean() < 0.3
    np.testing.assert_allclose(delta[kept], 4 * tau[kept], atol=2e-6)
    assert (kept != (np.abs(other_seed) > 1e-5)).any()
    np.testing.assert_allclose(dare_delta("d", 1, density=1), tau, atol=1e-6)


@pytest.mark.parametrize(
    ("method", "parameters"),
    [
        ("ties", {"density": 0}),
        ("ties", {"density": 1.5}),
        ("krum", {"byzantine": 0.5}),
        ("trimmed-mean", {"trim": 0.5}),
    ],
)
def test_out_of_range_merge_parameter_is_rejected(method, parameters):
    with pytest.raises(ConfigError, match="number from"):
        configure_method(method, parameters)


@pytest.mark.parametrize("method", method_names())
def test_merging_a_single_vector_reproduces_its_fine_tuned_weights(base, inputs, tmp_path, method):
    parameters = {"density": 1} if method in ("ties", "dare") else {}
    merged = merged_bytes(base, inputs[:1], tmp_path / "out", method, **parameters)
    if method == "iso-c":  # flattens the spectrum of matrices even for a single vector
        expected = read_tensors(base.path / "base.safetensors", base.layout)["bias"]
        tau = read_tensors(inputs[0].path, base.vector_layout)["bias"]
        np.testing.assert_allclose(
            read_tensors(tmp_path / "out", base.trainable_layout)["bias"], expected + tau, rtol=1e-6
        )
    else:
        assert merged == merged_bytes(base, inputs[:1], tmp_path / "sum", "sum")


@given(
    npst.arrays(np.float32, st.integers(1, 300), elements=st.floats(-(2.0**100), 2.0**100, width=32)),
    st.integers(1, 300),
)
def test_kth_largest_magnitude_is_exact_in_memory_and_streamed(values, rank):
    spec = TensorSpec("a", values.shape)
    k = min(rank, len(values))
    expected = np.sort(np.abs(values))[-k]
    with pytest.MonkeyPatch.context() as patch:
        assert kth_largest_magnitude(ArraySource(values), spec, k) == expected
        patch.setattr("datavector.merge.methods.ties.MAX_IN_MEMORY_ELEMENTS", 0)
        patch.setattr("datavector.merge.methods.ties.CHUNK_ELEMENTS", 7)
        assert kth_largest_magnitude(ArraySource(values), spec, k) == expected


class ArraySource:
    """A tensor source that returns the same array for every name."""

    def __init__(self, values):
        self.values = values

    def read_slice(self, values, tensor, start):
        values[:] = self.values[start : start + len(values)]


def test_dare_with_density_1_equals_sum(base, inputs, tmp_path):
    assert merged_bytes(base, inputs, tmp_path / "a", "dare", density=1) == merged_bytes(
        base, inputs, tmp_path / "b", "sum"
    )


def test_weighted_mean_rejects_all_zero_sample_counts(base, inputs, tmp_path):
    with pytest.raises(DataVectorError, match="0, 0"):
        merged_bytes(
            base, [MergeInput(vector.path, samples=0) for vector in inputs[:2]], tmp_path / "a", "weighted-mean"
        )
