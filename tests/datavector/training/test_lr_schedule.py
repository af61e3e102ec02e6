"""The steps of a training, and their learning rates."""

import pytest

from datavector.backbones.factory import build_model
from datavector.training.lr_schedule import BatchSchedule, parameter_groups, warmup_cosine_lr
from datavector.training.settings import TrainSettings
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base

SETTINGS = TrainSettings(epochs=5, batch_size=8)


def test_every_image_comes_at_most_once_an_epoch_in_an_order_of_its_own():
    first, again, second = (BatchSchedule(26, SETTINGS).batches(epoch) for epoch in (0, 0, 1))
    flat = [index for batch in first for index in batch.indices]
    assert first == again != second
    assert len(flat) == len(set(flat)) == 24
    assert BatchSchedule(3, SETTINGS).batches(0) != []


@pytest.mark.parametrize(("images", "steps"), [(16, 100), (40, 200), (319, 200), (800, 500)])
def test_a_small_hospital_takes_the_minimum_of_steps_but_at_most_fifty_passes(images, steps):
    schedule = BatchSchedule(images, SETTINGS, min_steps=200)
    assert schedule.total_steps == sum(len(schedule.batches(epoch)) for epoch in range(5)) == steps


def test_passes_go_on_across_epochs_and_no_image_comes_twice_in_one():
    schedule = BatchSchedule(24, SETTINGS, min_steps=20)
    seen = [
        (batch.data_pass, index) for epoch in range(5) for batch in schedule.batches(epoch) for index in batch.indices
    ]
    assert len(seen) == len(set(seen)) == 20 * 8
    assert {index for data_pass, index in seen if data_pass == 1} == set(range(24))


def test_the_learning_rate_rises_then_falls_to_nothing():
    rates = [warmup_cosine_lr(step, 100, 1e-3) for step in range(100)]
    assert max(rates) == pytest.approx(1e-3)
    assert rates.index(max(rates)) < 15
    assert rates[-1] < 1e-5
    assert min(rates) > 0


def test_each_block_learns_more_slowly_than_the_one_above_and_the_head_fastest(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    base = small_base(tmp_path, ("a", "b"), blocks=None)
    network = build_model(base)
    groups = {id(tensor): group for group in parameter_groups(network, base, 0.01) for tensor in group.parameters}
    by_name = {name: groups[id(tensor)] for name, tensor in network.named_parameters() if id(tensor) in groups}
    assert by_name.keys() == base.trainable_layout.by_name.keys()
    blocks = [by_name[f"encoder.layers.encoder_layer_{index}.mlp.0.weight"] for index in range(3)]
    assert [group.lr_scale for group in blocks] == pytest.approx([0.81, 0.9, 1])
    assert by_name["encoder.ln.weight"][1:] == (0, 1)
    assert by_name["heads.head.weight"][1:] == (0.01, 6)
