import numpy as np
import pytest
from safetensors.numpy import load_file

from datavector.artifacts.vector import write_vector
from datavector.errors import WrongLayout
from datavector.merge.batchnorm import pool_batchnorm_statistics
from datavector.merge.checkpoints import merge_checkpoints
from tests.datavector.merge.helpers import read_tensors


def write_batchnorm_vector(path, base, mean, variance):
    """Write the vector of a local model with these BatchNorm statistics."""
    tuned = read_tensors(base.path / "base.safetensors", base.layout)
    tuned |= {"norm.running_mean": np.float32(mean), "norm.running_var": np.float32(variance)}
    write_vector(path, base, tuned)
    return path


def test_pooled_batchnorm_statistics_equal_those_of_concatenated_data(base, tmp_path):
    rng = np.random.default_rng(0)
    values = [rng.normal(rng.normal(0, 5, 4), rng.uniform(0.1, 2, 4), (500, 4)) for _ in range(3)]
    vectors = [
        write_batchnorm_vector(tmp_path / str(i), base, v.mean(axis=0), v.var(axis=0)) for i, v in enumerate(values)
    ]
    pooled = pool_batchnorm_statistics(base, vectors)
    concatenated = np.concatenate(values)
    assert set(pooled) == {"norm.running_mean", "norm.running_var"}
    assert {tensor.dtype for tensor in pooled.values()} == {np.dtype(np.float32)}
    np.testing.assert_allclose(pooled["norm.running_mean"], concatenated.mean(axis=0), rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(pooled["norm.running_var"], concatenated.var(axis=0), rtol=1e-5)


def test_merge_of_data_vectors_pools_their_statistics(base, tmp_path):
    vectors = [write_batchnorm_vector(tmp_path / str(mean), base, [mean] * 4, [1] * 4) for mean in (2, 6)]
    merged = load_file(merge_checkpoints(base.path, vectors, tmp_path / "merged.safetensors").output)
    np.testing.assert_allclose([merged["norm.running_mean"], merged["norm.running_var"]], [[4] * 4, [5] * 4], rtol=1e-6)


def test_pooled_batchnorm_variance_is_clamped_at_zero(base, tmp_path):
    vector = write_batchnorm_vector(tmp_path / "one", base, np.zeros(4), [-1e-3, 0.5, 1, 2])
    np.testing.assert_allclose(pool_batchnorm_statistics(base, [vector])["norm.running_var"], [0, 0.5, 1, 2], rtol=1e-6)


def test_batchnorm_pooling_rejects_truncated_vector(base, inputs, tmp_path):
    (tmp_path / "stranger").write_bytes(inputs[0].path.read_bytes()[:-4])
    with pytest.raises(WrongLayout):
        pool_batchnorm_statistics(base, [inputs[1].path, tmp_path / "stranger"])
