"""Full fine-tuning of multi-label and case-level models, which share the recipe of single-label ones."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.training_recipe import Recipe
from datavector.artifacts.vector import write_vector
from datavector.backbones.factory import build_model, load_weights
from datavector.base_creation.warm_start import warm_start_base
from datavector.labels import UNKNOWN, Classes, multilabel_classes
from datavector.merge import MergeInput, merge_vector_files
from datavector.training import trainer
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.datavector.training.samples import CLASSES, noisy_colours, reference_set

SETTINGS = TrainSettings(epochs=2, batch_size=8, device="cpu")
FINDINGS = multilabel_classes(["first", "second"])
CASES = Classes(CLASSES, max_images=64)


@pytest.fixture
def make_base(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    return lambda classes: small_base(tmp_path / "base", classes, measured_noise=0)


def multilabel_images(base, seed, *, labelled=(0, 1)):
    """Images whose first two colours are the findings."""
    images = noisy_colours(30, seed, base.input.size)
    labels = torch.full((30, 2), UNKNOWN)
    for finding in labelled:
        labels[:, finding] = images.labels == finding
    return replace(images, labels=labels)


def logits_of(base, weights, images):
    model = build_model(base)
    load_weights(model, base, weights)
    return run_inference(model, base, images.images, case_sizes=images.case_sizes).logits.numpy()


@pytest.mark.parametrize("classes", [CLASSES, FINDINGS, CASES, multilabel_classes(["first"], max_images=8)], ids=str)
def test_every_kind_of_label_gets_the_same_recipe(make_base, classes):
    base = make_base(classes)
    description = json.loads((base.path / "base.json").read_bytes())
    assert (description["format"], description["needs"]) == ("datavector-base/11", "0.23.0")
    loaded = BaseModelFolder.load(base.path)
    assert loaded.recipe == Recipe()
    assert vars(loaded.classes) == vars(Classes(classes))


def test_finding_survives_retraining_by_hospitals_that_do_not_label_it(make_base, tmp_path):
    def merge(base, name, labelled):
        vectors = []
        for seed in (1, 2):
            folder = tmp_path / f"{name}-{seed}"
            result = train(base, multilabel_images(base, seed, labelled=labelled), None, SETTINGS, folder)
            write_vector(folder / "vector", base, result.tensors(base), b"secret")
            vectors.append(MergeInput(folder / "vector"))
        merge_vector_files(base, vectors, base.recipe.method, {}, tmp_path / name)
        return tmp_path / name

    def margin(weights):
        log_odds = np.diff(logits_of(base, weights, test)[:, 2:])[:, 0]
        is_present = test.labels[:, 1].numpy() == 1
        return log_odds[is_present].min() - log_odds[~is_present].max()

    initial = make_base(FINDINGS)
    base = warm_start_base(initial, reference_set(multilabel_images(initial, 4)), tmp_path / "warm")
    test = multilabel_images(base, 3)
    first = merge(base, "first", labelled=(0, 1))
    second = merge(base.starting_from(first), "second", labelled=(0,))
    assert margin(first) > 0
    assert margin(second) > 0.8 * margin(first)


def test_case_level_model_learns_the_class_of_one_image_in_a_case(make_base, tmp_path):
    base = make_base(Classes(CLASSES[:2], max_images=4))

    def cases(seed):
        pool = noisy_colours(120, seed, base.input.size)
        labels = torch.arange(12) % 2
        images = pool.images[pool.labels == 0][:36].clone()
        images[4::6] = pool.images[pool.labels == 1][:6]
        return replace(pool, images=images, labels=labels, records=pool.records[:12], case_sizes=(3,) * 12)

    base = warm_start_base(base, reference_set(cases(3)), tmp_path / "warm")
    logits = logits_of(base, train(base, cases(1), None, SETTINGS, tmp_path / "run").weights, cases(2))
    log_odds = np.diff(logits)[:, 0]
    assert log_odds[1::2].min() > log_odds[::2].max()


def test_large_case_saves_fewer_activations_and_gets_the_same_gradients(make_base, monkeypatch):
    base = make_base(CASES)
    images = noisy_colours(64, 1, base.input.size).images

    def backward():
        model = build_model(base)
        saved = []
        with torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x) or x, lambda x: x):
            logits = trainer.forward_logits(model, base, images, (64,), torch.float32)
        logits[0, 0].backward()
        activations = sum(tensor.numel() for tensor in saved if tensor.is_floating_point())
        return activations, torch.cat([param.grad.flatten() for param in model.parameters() if param.grad is not None])

    saved, gradients = backward()
    monkeypatch.setattr(trainer, "MAX_IMAGES_IN_GRAPH", 64)
    saved_unchunked, gradients_unchunked = backward()
    assert saved < saved_unchunked / 4
    torch.testing.assert_close(gradients, gradients_unchunked, atol=1e-5, rtol=1e-3)


@pytest.mark.parametrize(("case_size", "cases"), [(2, 8), (64, 4)])
def test_case_batch_size_depends_on_case_size(case_size, cases):
    assert TrainSettings().with_case_batch_size([case_size] * 20).batch_size == cases
