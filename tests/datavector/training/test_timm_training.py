"""Training, merging and exporting small timm backbones."""

import threading

import numpy as np
import pytest
import torch
from timm.optim import param_groups_layer_decay

from datavector.artifacts.vector import write_vector
from datavector.backbones.factory import build_model, load_weights, set_training_mode
from datavector.base_creation.create_base import create_base
from datavector.base_creation.trace_base_model import write_graph
from datavector.base_creation.warm_start import warm_start_base
from datavector.data import DecodedImages
from datavector.errors import Interrupted
from datavector.labels import Classes, multilabel_classes
from datavector.merge import MergeInput, merge_vector_files
from datavector.release.graph.onnx_graph import extract_features, fill_graph
from datavector.training.inference import run_inference
from datavector.training.lr_schedule import parameter_groups
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.samples import CLASSES, SIZE, noisy_colours, reference_set

SETTINGS = TrainSettings(epochs=1, batch_size=8, device="cpu")
IMAGES = noisy_colours(24, 1)
MODEL_ARGUMENTS = {"test_resnet": {}, "test_vit": {"depth": 2}}


def create_timm_base(folder, name, classes=CLASSES):
    return create_base(
        folder, architecture=f"timm/{name}", classes=classes, weights="random", size=SIZE,
        model_args=MODEL_ARGUMENTS[name], measured_noise=0,
    )  # fmt: skip


@pytest.fixture(scope="module", params=MODEL_ARGUMENTS)
def base(request, tmp_path_factory):
    initial = create_timm_base(tmp_path_factory.mktemp("initial"), request.param)
    return warm_start_base(initial, reference_set(noisy_colours(30, 7)), tmp_path_factory.mktemp("base"))


def merge_two_hospitals(base, folder):
    vectors = []
    for seed in range(2):
        result = train(base, noisy_colours(24, seed), None, SETTINGS, folder / str(seed))
        write_vector(folder / f"vector-{seed}", base, result.tensors(base), b"secret")
        vectors.append(MergeInput(folder / f"vector-{seed}"))
    merge_vector_files(base, vectors, base.recipe.method, {}, folder / "merged")
    return folder / "merged"


def test_timm_cnn_uses_higher_learning_rate_and_vit_uses_patch_dropout(base):
    is_cnn = base.architecture == "timm/test_resnet"
    assert (base.recipe.learning_rate > 1e-4) == is_cnn
    tokens = []
    model = build_model(base).train()
    if not is_cnn:
        model.backbone.blocks.register_forward_pre_hook(lambda _, inputs: tokens.append(inputs[0].shape[1]))
    model(torch.zeros(2, 3, SIZE, SIZE))
    assert tokens == ([] if is_cnn else [1 + 2]), "a transformer keeps the class token and half of four patches"


def test_layer_wise_lr_scales_match_timm(base):
    model = build_model(base)
    groups = parameter_groups(model, base, weight_decay=0.01)
    scales = {parameter: group.lr_scale for group in groups for parameter in group.parameters}
    timm_groups = param_groups_layer_decay(model.backbone, layer_decay=base.recipe.layer_decay)
    expected = {parameter: group["lr_scale"] for group in timm_groups for parameter in group["params"]}
    assert len(set(expected.values())) > 2
    assert scales == expected | dict.fromkeys(
        model.head.parameters() if base.architecture == "timm/test_resnet" else (), 6
    )


def test_batchnorm_statistics_are_frozen_and_not_sent(tmp_path):
    base = create_timm_base(tmp_path, "test_resnet")
    model = build_model(base)
    images = torch.randn(4, 3, SIZE, SIZE)
    expected = model(images)
    set_training_mode(model)
    assert torch.equal(model(images), expected)
    assert base.layout.by_name.keys() - base.vector_layout.by_name.keys() == {
        name for name in base.layout.by_name if ".running_" in name
    }


def test_timm_base_can_be_retrained_from_merged_weights(base, tmp_path):
    next_generation = base.starting_from(merge_two_hospitals(base, tmp_path))
    start_features = run_inference(build_model(next_generation), base, IMAGES.images).features
    assert not torch.allclose(start_features, run_inference(build_model(base), base, IMAGES.images).features)
    result = train(next_generation, IMAGES, noisy_colours(9, 2), SETTINGS, tmp_path / "next")
    assert np.trace(result.validation) == 9


def test_interrupted_timm_training_resumes_bit_identically(base, tmp_path):
    expected = train(base, IMAGES, None, SETTINGS, tmp_path / "once").weights.read_bytes()
    stop = threading.Event()
    with pytest.raises(Interrupted):
        train(
            base, IMAGES, None, SETTINGS, tmp_path / "run", stop=stop,
            on_step=lambda done, total: done == total - 1 and stop.set(),
        )  # fmt: skip
    assert train(base, IMAGES, None, SETTINGS, tmp_path / "run").weights.read_bytes() == expected


@pytest.mark.parametrize("name", MODEL_ARGUMENTS)
@pytest.mark.parametrize("is_case_level", [False, True], ids=["multi-label", "cases"])
def test_multi_label_and_case_level_models_train(tmp_path, name, is_case_level):
    if is_case_level:
        classes = Classes(CLASSES, max_images=2)
        images = DecodedImages(IMAGES.images.repeat_interleave(2, dim=0), IMAGES.labels, IMAGES.records, (), (2,) * 24)
    else:
        classes = multilabel_classes(CLASSES)
        images = DecodedImages(IMAGES.images, torch.nn.functional.one_hot(IMAGES.labels), IMAGES.records, ())
    base = create_timm_base(tmp_path / "base", name, classes)
    history = train(base, images, None, SETTINGS.model_copy(update={"epochs": 3}), tmp_path / "run").history
    assert history[-1].train_loss < history[0].train_loss
    assert base.recipe == create_timm_base(tmp_path / "single-label", name, CLASSES).recipe


def test_timm_onnx_graph_matches_torch_features_for_merged_weights(base, tmp_path):
    model = build_model(base)
    write_graph(base, model)
    merged = merge_two_hospitals(base, tmp_path)
    load_weights(model, base, merged)
    expected = run_inference(model, base, IMAGES.images).features.numpy()
    actual = extract_features(base, merged, IMAGES.images.permute(0, 2, 3, 1).numpy())
    np.testing.assert_allclose(actual, expected, atol=1e-5 * np.abs(expected).max())
    resizes = [node for node in fill_graph(base, merged).graph.node if node.op_type == "Resize"]
    assert len(resizes) == 1, "a release would take the ViT's resize of its position embeddings for preprocessing"
