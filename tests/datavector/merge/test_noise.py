"""Merging vectors whose noise is five times their norm."""

from dataclasses import replace

import numpy as np
import pytest

from datavector.errors import ConfigError
from datavector.merge import gram_matrix, merge_vector_files, method_names, noise_refusal
from datavector.merge.checkpoints import merge_checkpoints
from datavector.merge.engine import open_vector_set
from datavector.merge.methods.rescaled_mean import rescaling_factor
from tests.datavector.merge.helpers import honest_deltas, noisy_input, read_tensors


def factor_of(base, folder, deltas) -> float:
    inputs = [noisy_input(folder / str(index), base, delta) for index, delta in enumerate(deltas)]
    with open_vector_set(base, inputs) as vectors:
        return rescaling_factor(vectors)


@pytest.mark.parametrize("cosine", [0, 0.3, 0.9])
def test_factor_is_that_of_the_vectors_without_noise(noisy_base, tmp_path, cosine):
    deltas = [honest_deltas(seed, cosine) for seed in range(4)]
    assert factor_of(noisy_base, tmp_path, deltas) == pytest.approx(2 / np.sqrt(1 + 3 * cosine), rel=0.05)


@pytest.mark.parametrize("seed", range(8))
def test_factor_of_vectors_that_vanish_in_their_noise_stays_between_mean_and_scaled_sum(noisy_base, tmp_path, seed):
    deltas = [{name: values / 100 for name, values in honest_deltas(4 * seed + index).items()} for index in range(4)]
    assert 1 <= factor_of(noisy_base, tmp_path, deltas) <= 2


def test_gram_matrix_is_that_of_the_vectors_without_noise(noisy_base, tmp_path):
    deltas = [honest_deltas(seed) for seed in range(3)]
    rows = np.stack([np.append(delta["body.weight"], delta["body.bias"]) for delta in deltas])
    gram = gram_matrix(noisy_base, [noisy_input(tmp_path / str(i), noisy_base, d) for i, d in enumerate(deltas)])
    np.testing.assert_allclose(gram, rows @ rows.T, atol=0.15 * np.square(rows[0]).sum())


@pytest.mark.parametrize(("head_rate_factor", "share"), [(6, 1), (0, 0)], ids=["trained", "fixed"])
def test_head_is_the_plain_mean_or_stays_fixed_whatever_the_method(noisy_base, tmp_path, head_rate_factor, share):
    deltas = [honest_deltas(seed) for seed in range(3)]
    inputs = [noisy_input(tmp_path / str(index), noisy_base, delta) for index, delta in enumerate(deltas)]
    base = replace(noisy_base, recipe=replace(noisy_base.recipe, head_rate_factor=head_rate_factor))
    merge_vector_files(base, inputs, "scaled-sum", {}, tmp_path / "merged", participation=0.5)
    with base.open() as start:
        change = read_tensors(tmp_path / "merged", base.trainable_layout)["head.bias"] - start.read("head.bias")
    np.testing.assert_allclose(change, share * np.mean([delta["head.bias"] for delta in deltas], axis=0), atol=1e-7)


def test_methods_that_amplify_the_noise_are_refused_only_with_noise(noisy_base, tmp_path):
    assert {name for name in method_names() if noise_refusal(name, 0.08)} == {"dare", "iso-c", "sum", "ties"}
    assert not any(noise_refusal(name, 0) for name in method_names())
    vector = noisy_input(tmp_path / "vector", noisy_base, honest_deltas(0))
    with pytest.raises(ConfigError, match="--noise 0"):
        merge_checkpoints(noisy_base.path, [vector.path], tmp_path / "merged.safetensors", method="sum")
