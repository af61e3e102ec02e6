"""Full fine-tuning of a small DINOv2: training, merging and ONNX export."""

import threading
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.vector import open_vector, write_vector
from datavector.backbones.factory import build_model, load_weights
from datavector.base_creation.create_base import create_base
from datavector.base_creation.trace_base_model import write_graph
from datavector.base_creation.warm_start import warm_start_base
from datavector.errors import Interrupted
from datavector.merge import MergeInput, gram_matrix, merge_vector_files
from datavector.release.graph.onnx_graph import extract_features, fill_graph
from datavector.training.inference import run_inference
from datavector.training.precision import feature_dtype, training_dtype
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2, transformers_state_dict
from tests.datavector.training.samples import CLASSES, noisy_colours, reference_set

SETTINGS = TrainSettings(epochs=2, batch_size=8, device="cpu")
IMAGES = noisy_colours(26, 1, 42)


@pytest.fixture
def base(tmp_path, monkeypatch) -> BaseModelFolder:
    register_tiny_dinov2(monkeypatch)
    weights = tmp_path / "published.safetensors"
    save_file(transformers_state_dict(), weights)
    initial = create_base(
        tmp_path / "initial", architecture=ARCHITECTURE, classes=CLASSES, weights=weights, size=42, measured_noise=0
    )
    return warm_start_base(initial, reference_set(noisy_colours(30, 7, 42)), tmp_path / "base")


def with_recipe(base, **changes):
    return replace(base, recipe=replace(base.recipe, **changes))


def train_vector(base, folder, seed=0):
    """Train one hospital, and return its vector and its fine-tuned weights."""
    tensors = train(base, noisy_colours(26, seed, 42), None, SETTINGS, folder).tensors(base)
    write_vector(folder / "vector", base, tensors, b"secret")
    return MergeInput(folder / "vector"), tensors


def read_all(file):
    with file:
        return {name: file.read(name) for name in file.layout.by_name}


def test_full_fine_tuning_updates_every_trainable_tensor_but_the_head_and_learns_the_classes(base, tmp_path):
    result = train(base, IMAGES, noisy_colours(9, 2, 42), SETTINGS, tmp_path / "run")
    write_vector(tmp_path / "vector", base, result.tensors(base), b"secret")
    deltas = read_all(open_vector(tmp_path / "vector", base))
    assert {name for name, values in deltas.items() if not values.any()} == {*base.head_tensors}
    assert np.trace(result.validation) == 9


def test_full_fine_tuning_resumes_bit_identically_after_every_step(base, tmp_path):
    base = with_recipe(base, epochs=2, min_steps=8)
    settings = TrainSettings(batch_size=8, device="cpu")
    remaining = []
    expected = train(
        base, IMAGES, None, settings, tmp_path / "once", on_step=lambda done, total: remaining.append(total - done)
    )
    assert remaining == list(reversed(range(8)))
    for stop_at in range(1, 8):
        stop = threading.Event()
        with pytest.raises(Interrupted):
            train(
                base, IMAGES, None, settings, tmp_path / "run", stop=stop,
                on_step=lambda done, _, stop=stop, stop_at=stop_at: done >= stop_at and stop.set(),
            )  # fmt: skip
    assert train(base, IMAGES, None, settings, tmp_path / "run").weights.read_bytes() == expected.weights.read_bytes()


def test_progress_of_a_resumed_training_begins_where_it_stopped(base, tmp_path):
    base = with_recipe(base, epochs=2, min_steps=8)
    settings = TrainSettings(batch_size=8, device="cpu")
    stop = threading.Event()
    with pytest.raises(Interrupted):
        train(base, IMAGES, None, settings, tmp_path, stop=stop, on_step=lambda done, _: done == 5 and stop.set())
    reports = []
    train(base, IMAGES, None, settings, tmp_path, on_step=lambda *report: reports.append(report))
    assert reports == [(6, 8), (7, 8), (8, 8)]


@pytest.mark.parametrize("has_bfloat16", [False, True])
def test_cpu_trains_in_bfloat16_only_with_hardware_support_and_dinov2(base, monkeypatch, has_bfloat16):
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_bf16": has_bfloat16})
    cpu = torch.device("cpu")
    assert training_dtype(cpu, base) is (torch.bfloat16 if has_bfloat16 else torch.float32)
    assert training_dtype(cpu, replace(base, architecture="timm/resnet18")) is torch.float32


def test_bfloat16_and_float32_vectors_have_high_cosine_similarity(base, tmp_path, monkeypatch):
    vectors = []
    for has_bfloat16 in (False, True):
        monkeypatch.setattr(torch.cpu, "get_capabilities", partial(dict, avx512_bf16=has_bfloat16))
        vectors.append(train_vector(base, tmp_path / str(has_bfloat16))[0])
    gram = gram_matrix(base, vectors)
    assert 0.9 < gram[0, 1] / np.sqrt(gram[0, 0] * gram[1, 1]) < 1


def test_bfloat16_features_are_close_to_float32_ones(base, monkeypatch):
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_bf16": True})
    dtypes = [feature_dtype(torch.device("cpu"), base, precision) for precision in ("auto", "float32")]
    assert dtypes == [torch.bfloat16, torch.float32]
    features = [run_inference(build_model(base), base, IMAGES.images, dtype=dtype).features for dtype in dtypes]
    assert torch.cosine_similarity(*features).min() > 0.999


def test_training_preserves_global_rng_state(base, tmp_path):
    state = torch.get_rng_state()
    train(base, IMAGES, None, SETTINGS, tmp_path)
    assert torch.equal(torch.get_rng_state(), state)


def test_training_resumes_on_cpu_without_bfloat16(base, tmp_path, monkeypatch):
    stop = threading.Event()
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_bf16": True})
    with pytest.raises(Interrupted):
        train(base, IMAGES, None, SETTINGS, tmp_path, stop=stop, on_epoch=lambda _: stop.set())
    monkeypatch.setattr(torch.cpu, "get_capabilities", dict)
    reports = []
    train(base, IMAGES, None, SETTINGS, tmp_path, on_epoch=reports.append)
    assert [report.epoch for report in reports] == [2]


def test_explicit_epochs_setting_overrides_recipe_min_steps(base, tmp_path):
    totals = set()
    train(base, IMAGES, None, SETTINGS, tmp_path, on_step=lambda _, total: totals.add(total))
    assert totals == {2 * 3}


def test_learning_rate_above_recipe_limit_is_clamped_with_warning(base, tmp_path, caplog):
    results = [
        train(base, IMAGES, None, SETTINGS.model_copy(update={"learning_rate": rate}), tmp_path / str(rate))
        for rate in (1e-4, 2e-4)
    ]
    assert results[0].weights.read_bytes() == results[1].weights.read_bytes()
    levels = [record.levelname for record in caplog.records if "training.learning_rate" in record.getMessage()]
    assert levels == ["WARNING"]


def test_gradients_are_clipped_to_recipe_max_norm(base, tmp_path, monkeypatch):
    norms = []
    step = torch.optim.AdamW.step

    def recording_step(optimizer):
        gradients = [tensor.grad for group in optimizer.param_groups for tensor in group["params"]]
        norms.append(float(torch.nn.utils.get_total_norm(gradients)))
        step(optimizer)

    monkeypatch.setattr(torch.optim.AdamW, "step", recording_step)
    train(with_recipe(base, max_gradient_norm=0.01), IMAGES, None, SETTINGS, tmp_path)
    assert norms == pytest.approx([0.01] * 6, rel=1e-3)


@pytest.mark.parametrize("method", ["rescaled-mean", "sum"])
def test_merged_head_is_mean_of_trained_heads_in_every_generation(base, tmp_path, method):
    start = base = with_recipe(base, head_rate_factor=6)
    for generation, participation in enumerate((1.0, 0.5)):
        vectors, tensors = zip(
            *(train_vector(start, tmp_path / f"{generation}-{seed}", seed) for seed in (1, 2)), strict=True
        )
        merge_vector_files(start, vectors, method, {}, tmp_path / f"merged-{generation}", participation=participation)
        merged = read_all(base.open_weights(tmp_path / f"merged-{generation}"))
        for name in base.head_tensors:
            np.testing.assert_allclose(merged[name], (tensors[0][name] + tensors[1][name]) / 2, atol=1e-6)
        start = base.starting_from(tmp_path / f"merged-{generation}")


def test_merged_backbone_delta_has_rms_norm_of_hospital_deltas_excluding_heads(base, tmp_path):
    vectors, tensors = zip(*(train_vector(base, tmp_path / str(seed), seed) for seed in (1, 2, 3)), strict=True)
    pretrained = read_all(base.open())

    def squared_distance(weights):
        return sum(
            np.square(weights[name] - pretrained[name]).sum() for name in weights if name not in base.head_tensors
        )

    squared_norms = [squared_distance(weights) for weights in tensors]
    np.testing.assert_allclose(np.diag(gram_matrix(base, vectors)), squared_norms, rtol=1e-4)
    merge_vector_files(base, vectors, base.recipe.method, {}, tmp_path / "merged")
    assert squared_distance(read_all(base.open_weights(tmp_path / "merged"))) == pytest.approx(
        np.mean(squared_norms), rel=3e-3
    )
    merge_vector_files(base, vectors[::-1], base.recipe.method, {}, tmp_path / "again")
    assert (tmp_path / "again").read_bytes() == (tmp_path / "merged").read_bytes()


def test_onnx_graph_folds_layer_scale_and_matches_torch_features(base, tmp_path):
    write_graph(base, build_model(base))
    trained = train(base, IMAGES, None, SETTINGS, tmp_path / "run").weights
    for weights in (base.path / BASE_WEIGHTS_FILE, trained):
        network = build_model(base)
        load_weights(network, base, weights)
        features = extract_features(base, weights, IMAGES.images.permute(0, 2, 3, 1).numpy())
        np.testing.assert_allclose(features, run_inference(network, base, IMAGES.images).features, atol=1e-4)
    graph = fill_graph(base, trained).graph
    assert not [name for node in graph.node for name in node.input if ".scale_" in name]
    assert not [tensor.name for tensor in graph.initializer if ".scale_" in tensor.name]
