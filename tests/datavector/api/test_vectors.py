"""In-memory task arithmetic: parity with merging files, and input validation."""

import copy
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from datavector import apply_vector, compute_vector, merge_checkpoints, merge_vectors
from datavector.errors import ArtifactError, ConfigError, UsageError, WrongLayout
from datavector.merge import method_names

SAMPLES = [10, 20, 30, 40, 50]


def make_model(seed: int) -> torch.nn.Module:
    torch.manual_seed(seed)
    model = torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.BatchNorm1d(5), torch.nn.Linear(5, 3))
    model.register_parameter("temperature", torch.nn.Parameter(torch.rand(())))
    model(torch.randn(4, 6))  # changes the BatchNorm statistics
    return model


BASE = make_model(0).state_dict()
FINE_TUNED = [make_model(seed).state_dict() for seed in range(1, 6)]
VECTORS = [compute_vector(BASE, state_dict) for state_dict in FINE_TUNED]


def test_compute_vector_returns_fine_tuned_minus_base():
    assert VECTORS[0].keys() == BASE.keys() - {"1.num_batches_tracked"}
    for name, delta in VECTORS[0].items():
        np.testing.assert_array_equal(delta, (FINE_TUNED[0][name] - BASE[name]).numpy(), strict=True)


def test_compute_vector_warns_when_base_aliases_the_fine_tuned_weights():
    model = make_model(0)
    base = model.state_dict()
    model.load_state_dict(make_model(1).state_dict())
    with pytest.warns(UserWarning, match="deepcopy"):
        compute_vector(base, model.state_dict())


def test_weighted_mean_weights_vectors_by_sample_count():
    merged = merge_vectors(VECTORS[:2], method="weighted-mean", samples=[40, 60])
    for name, _ in make_model(0).named_parameters():
        np.testing.assert_allclose(merged[name], 0.4 * VECTORS[0][name] + 0.6 * VECTORS[1][name], atol=1e-6)


@pytest.mark.parametrize("method", [None, *(name for name in method_names() if name != "dare")])  # DARE is random
def test_merging_in_memory_equals_merging_files(method: str | None, tmp_path: Path):
    paths = [tmp_path / f"{index}.safetensors" for index in range(6)]
    for path, state_dict in zip(paths, [BASE, *FINE_TUNED], strict=True):
        save_file(state_dict, path)
    result = merge_checkpoints(paths[0], paths[1:], tmp_path / "merged.safetensors", method=method, samples=SAMPLES)
    merged = apply_vector(BASE, merge_vectors(VECTORS, method=method, samples=SAMPLES))
    torch.testing.assert_close(merged, load_file(result.output))


@pytest.mark.parametrize("method", method_names())
def test_merge_vectors_is_order_independent_and_does_not_mutate_inputs(method: str):
    originals = copy.deepcopy(VECTORS)
    forward = merge_vectors(VECTORS, method=method, samples=SAMPLES)
    np.testing.assert_equal(forward, merge_vectors(VECTORS[::-1], method=method, samples=SAMPLES[::-1]))
    np.testing.assert_equal(VECTORS, originals)


@pytest.mark.parametrize("scale", [0.5, 1, 2])
def test_batchnorm_statistics_are_those_of_all_data(scale: float):
    def statistics(values: torch.Tensor) -> dict[str, torch.Tensor]:
        variance, mean = torch.var_mean(values, dim=0, correction=0)
        return {"bn.weight": values[0], "bn.running_mean": mean, "bn.running_var": variance}

    torch.manual_seed(0)
    base = statistics(torch.randn(50, 4))
    hospitals = [shift + 0.1 * torch.randn(50, 4) for shift in (3, 4, 6)]
    vectors = [compute_vector(base, statistics(values)) for values in hospitals]
    merged = apply_vector(base, merge_vectors(vectors, method="sum"), scale=scale)
    for name in ("bn.running_mean", "bn.running_var"):
        torch.testing.assert_close(merged[name], statistics(torch.cat(hospitals))[name])


def test_default_method_is_the_mean_only_if_batchnorm_statistics_have_changed():
    np.testing.assert_equal(merge_vectors(VECTORS), merge_vectors(VECTORS, method="mean"))
    frozen = [{name: delta * (".running_" not in name) for name, delta in vector.items()} for vector in VECTORS]
    np.testing.assert_equal(merge_vectors(frozen), merge_vectors(frozen, method="scaled-sum"))


def test_vector_at_scale_zero_changes_nothing():
    torch.testing.assert_close(apply_vector(BASE, VECTORS[0], scale=0), dict(BASE), rtol=0, atol=0)


def test_apply_vector_rejects_a_negative_variance():
    vector = {"bn.running_var": np.array([-0.9])}
    once = apply_vector({"bn.running_var": np.ones(1)}, vector)
    with pytest.raises(ArtifactError, match="negative variance"):
        apply_vector(once, vector)


def test_merge_vectors_handles_large_non_contiguous_tensor():
    weight = np.arange(600 * 500, dtype=np.float32).reshape(600, 500).T
    merged = merge_vectors([{"weight": weight}, {"weight": 2 * weight}], method="sum")
    np.testing.assert_array_equal(merged["weight"], 3 * weight)


def test_apply_vector_preserves_base_dtypes():
    base = {"torch": torch.ones(2, dtype=torch.bfloat16), "numpy": np.ones(2, np.float16), "steps": torch.tensor(7)}
    delta = np.array([1, 2], np.float32)
    applied = apply_vector(base, {"torch": delta, "numpy": delta}, scale=0.5)
    torch.testing.assert_close(applied["torch"], torch.tensor([1.5, 2], dtype=torch.bfloat16))
    np.testing.assert_array_equal(applied["numpy"], np.array([1.5, 2], np.float16), strict=True)
    assert applied["steps"] == 7
    assert base["torch"].tolist() == base["numpy"].tolist() == [1, 1]


@pytest.mark.parametrize("change", [{"0.bias": torch.zeros(1)}, {"extra.weight": torch.zeros(2)}])
def test_vector_functions_reject_mismatched_tensor_names_or_shapes(change: dict[str, torch.Tensor]):
    (name,) = change
    with pytest.raises(WrongLayout, match=name):
        compute_vector(BASE, {**BASE, **change})
    with pytest.raises(WrongLayout, match=name):
        merge_vectors([VECTORS[0], {**VECTORS[1], **change}])
    with pytest.raises(WrongLayout, match=name):
        apply_vector(BASE, {**VECTORS[0], **change})


def test_vector_functions_reject_invalid_arguments():
    with pytest.raises(UsageError, match="not a state dict"):
        compute_vector(make_model(0), BASE)
    with pytest.raises(UsageError, match="no floating-point weights"):
        compute_vector(BASE, {"state_dict": BASE, "epoch": 3})
    with pytest.raises(ArtifactError, match="temperature"):
        compute_vector(BASE, {**BASE, "temperature": torch.tensor(torch.nan)})
    with pytest.raises(UsageError, match="not a list"):
        merge_vectors(VECTORS[0])
    with pytest.raises(UsageError, match="samples"):
        merge_vectors(VECTORS, samples=[1])
    with pytest.raises(ConfigError, match="ties"):
        merge_vectors(VECTORS, method="tie")


@pytest.mark.filterwarnings("ignore:overflow")
@pytest.mark.parametrize("scale", [float("nan"), 1e6])
def test_apply_vector_rejects_non_finite_result(scale):
    weights = {"weight": np.ones(2, dtype=np.float16)}
    with pytest.raises(ArtifactError):
        apply_vector(weights, weights, scale=scale)
