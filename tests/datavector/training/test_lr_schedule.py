"""Batch schedules, the learning rate schedule and layer-wise decay."""

import pytest

from datavector.artifacts.training_recipe import Recipe
from datavector.backbones.factory import build_model
from datavector.training.lr_schedule import BatchSchedule, parameter_groups, warmup_cosine_lr
from datavector.training.settings import TrainSettings
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base

SETTINGS = TrainSettings(epochs=5, batch_size=8)


def test_epoch_order_is_reproducible_reshuffled_and_without_repeats():
    first, repeated, second = (BatchSchedule(26, SETTINGS).batches(epoch) for epoch in (0, 0, 1))
    indices = [index for batch in first for index in batch.indices]
    assert first == repeated != second
    assert len(indices) == len(set(indices)) == 24
    assert BatchSchedule(3, SETTINGS).batches(0) != []


@pytest.mark.parametrize(("images", "steps"), [(16, 100), (40, 200), (319, 200), (800, 500)])
def test_small_dataset_trains_for_min_steps_but_at_most_50_passes(images, steps):
    schedule = BatchSchedule(images, SETTINGS, min_steps=200)
    assert schedule.total_steps == sum(len(schedule.batches(epoch)) for epoch in range(5)) == steps


def test_data_passes_span_epochs_without_repeating_an_image_in_a_pass():
    schedule = BatchSchedule(24, SETTINGS, min_steps=20)
    samples = [
        (batch.data_pass, index) for epoch in range(5) for batch in schedule.batches(epoch) for index in batch.indices
    ]
    assert len(samples) == len(set(samples)) == 20 * 8
    assert {index for data_pass, index in samples if data_pass == 1} == set(range(24))


def test_learning_rate_warms_up_then_decays_to_near_zero():
    rates = [warmup_cosine_lr(step, 100, 1e-3) for step in range(100)]
    assert max(rates) == pytest.approx(1e-3)
    assert rates.index(max(rates)) < 15
    assert rates[-1] < 1e-5
    assert min(rates) > 0


def test_layer_wise_lr_decays_towards_input_and_a_fixed_head_has_none(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    base = small_base(tmp_path, ("a", "b"))
    network = build_model(base)
    groups = {id(tensor): group for group in parameter_groups(network, base, 0.01) for tensor in group.parameters}
    by_name = {name: groups[id(tensor)] for name, tensor in network.named_parameters() if id(tensor) in groups}
    assert by_name.keys() == base.trainable_layout.by_name.keys() - base.head_tensors
    blocks = [by_name[f"encoder.layers.encoder_layer_{index}.mlp.0.weight"] for index in range(3)]
    assert [group.lr_scale for group in blocks] == pytest.approx([0.81, 0.9, 1])
    assert by_name["encoder.ln.weight"][1:] == (0, 1)


def test_torchvision_cnn_has_twelve_layer_groups_and_a_fast_head(base):
    network = build_model(base)
    scales = {tensor: group.lr_scale for group in parameter_groups(network, base, 0.01) for tensor in group.parameters}
    in_order = [scales[tensor] for tensor in network.parameters()]
    assert in_order == sorted(in_order)
    assert sorted({*in_order}) == pytest.approx([*(0.9**depth for depth in range(11, -1, -1)), 6])


@pytest.mark.parametrize(("images", "steps"), [(10, 50), (48, 150), (600, 800), (2560, 800), (10_000, 3125)])
def test_screening_expects_the_steps_that_the_trainer_takes(images, steps):
    recipe = Recipe(epochs=5, min_steps=800)
    schedule = BatchSchedule(images, TrainSettings().with_recipe_defaults(recipe), recipe.min_steps)
    assert recipe.expected_steps(images) == schedule.total_steps == steps
