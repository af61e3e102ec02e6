"""Hospitals alone, FedAvg and pooled training: their budgets, their aggregation and their heads."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from datavector.artifacts.training_recipe import TRAINED_HEAD_RATE_FACTOR
from datavector.data import ImageDataset, ManifestOptions
from datavector.training.lr_schedule import BatchSchedule, warmup_cosine_lr
from datavector.training.settings import RoundSettings, TrainSettings
from datavector_trials.simulation import fedavg
from datavector_trials.simulation.alone import alone_weights
from datavector_trials.simulation.evaluator import Evaluator
from datavector_trials.simulation.experiment import Experiment
from datavector_trials.simulation.fedavg import FedAvg, average_weights
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.inputs.hospital import Hospital
from datavector_trials.simulation.options import FedAvgOptions, PolicyOptions, RowKind, load_agent_settings
from datavector_trials.simulation.pooled import PooledTraining
from datavector_trials.simulation.report.curves import load_curve
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.integration.conftest import CLASSES, draw_images

SIZES = {"north": 48, "south": 18}


@pytest.fixture
def federation(tmp_path, monkeypatch):
    """Two hospitals without validation splits, with two generations of two epochs each."""
    register_tiny_dinov2(monkeypatch)
    base = small_base(tmp_path / "base", tuple(CLASSES))
    settings = load_agent_settings(None, {"training.epochs": 2, "training.precision": "float32"})
    hospitals = {}
    for seed, (name, size) in enumerate(SIZES.items()):
        draw_images(tmp_path / name, seed=seed, images=size // 3)
        images = ImageDataset.read(tmp_path / name, ManifestOptions(classes=base.classes))
        no_images = images.subset("val").decode(base.input)
        hospitals[name] = Hospital.from_images(images.decode(base.input), no_images, base, settings)
    evaluator = Evaluator(base, hospitals["north"].train, tmp_path / "features", torch.device("cpu"))
    return Federation(tmp_path / "work", base, hospitals, settings, PolicyOptions().for_base(base), evaluator)


def read_tensors(base, path):
    with base.open_weights(path) as file:
        return [file.read(spec.name) for spec in base.trainable_layout.tensors]


def test_round_schedules_concatenate_to_batches_and_learning_rates_of_one_run():
    single_run = BatchSchedule(70, TrainSettings(epochs=3, learning_rate=1e-4))
    rounds = [
        BatchSchedule(70, RoundSettings(learning_rate=1e-4, round_index=index, rounds=4, steps_per_round=3))
        for index in range(4)
    ]
    batches = [batch for epoch in range(3) for batch in single_run.batches(epoch)]
    assert [batch for schedule in rounds for batch in schedule.batches(0)] == batches
    rates = [schedule.learning_rate(step) for schedule in rounds for step in range(3)]
    assert rates == [warmup_cosine_lr(step, 12, 1e-4) for step in range(12)]


def test_fedavg_weights_clients_by_their_number_of_images(federation):
    run = FedAvg(federation, FedAvgOptions(rounds=1))
    north, south = (read_tensors(federation.base, run.train_client(name, 1).weights) for name in SIZES)
    for actual, first, second in zip(read_tensors(federation.base, run.run()), north, south, strict=True):
        np.testing.assert_allclose(actual, (48 * first + 18 * second) / 66, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("inplace", [True, False])
def test_fedavg_aggregation_matches_flower(federation, tmp_path, inplace):
    pytest.importorskip("flwr")
    from flwr import common
    from flwr.server import strategy

    base = federation.base
    results = [FedAvg(federation, FedAvgOptions(rounds=2)).train_client(name, 1) for name in SIZES]
    average_weights(base, results, tmp_path / "average.safetensors")

    status = common.Status(common.Code.OK, "")
    parameters = [common.ndarrays_to_parameters(read_tensors(base, result.weights)) for result in results]
    replies = [(None, common.FitRes(status, *client, {})) for client in zip(parameters, SIZES.values(), strict=True)]
    aggregated, _ = strategy.FedAvg(inplace=inplace).aggregate_fit(1, replies, [])
    expected = common.parameters_to_ndarrays(aggregated)
    for actual, tensor in zip(read_tensors(base, tmp_path / "average.safetensors"), expected, strict=True):
        np.testing.assert_allclose(actual, tensor, rtol=1e-6, atol=1e-8)


def test_fedavg_takes_the_steps_of_all_generations_under_one_schedule(federation):
    run = FedAvg(federation, FedAvgOptions(rounds=2))
    steps = []
    run.run(lambda done, total: steps.append((done, total)))
    assert steps[-1] == (16, 16)  # 4 epochs of 3 steps, and of 1 step
    north = [load_curve(run.curve(number))[0] for number in (1, 2)]
    assert [point.epoch for point in north] == [2, 4]
    peak = federation.base.recipe.learning_rate
    assert [point.learning_rate for point in north] == [warmup_cosine_lr(step, 12, peak) for step in (5, 11)]


def test_fedavg_gives_small_hospitals_the_minimum_steps_of_all_generations(federation, tmp_path):
    base = small_base(tmp_path / "longer", tuple(CLASSES), min_steps=200)
    federation = replace(federation, base=base, settings=load_agent_settings(None, {}))
    steps_per_generation = [federation.schedule(hospital).total_steps for hospital in federation.hospitals.values()]
    assert steps_per_generation == [156, 60]  # 50 passes each, rounded up to 12 equal epochs
    assert [FedAvg(federation, FedAvgOptions(rounds=10)).steps_per_round(name) for name in SIZES] == [32, 12]


def test_fedavg_clients_train_the_averaged_head_after_the_first_round(federation):
    base = federation.base
    run = FedAvg(federation, FedAvgOptions(rounds=2))
    average_weights(base, [run.train_client(name, 1) for name in SIZES], run.weights(1))
    with base.open_weights(run.weights(1)) as file:
        start = file.read(f"{base.head}.weight")
    change = np.abs(run.train_client("south", 2).tensors(base)[f"{base.head}.weight"] - start).max()
    assert 0 < change < 2 * base.recipe.learning_rate * TRAINED_HEAD_RATE_FACTOR  # two steps of AdamW


def test_interrupted_fedavg_resumes_in_its_round_with_identical_weights(federation, tmp_path, monkeypatch):
    expected = FedAvg(replace(federation, folder=tmp_path / "control"), FedAvgOptions(rounds=3)).run()
    run = FedAvg(federation, FedAvgOptions(rounds=3))
    trained_rounds = []
    train = fedavg.train

    def interrupt_fourth_training(base, train_set, val_set, settings, *arguments, **options):
        trained_rounds.append(settings.round_index + 1)
        if len(trained_rounds) == 4:
            raise KeyboardInterrupt
        return train(base, train_set, val_set, settings, *arguments, **options)

    monkeypatch.setattr(fedavg, "train", interrupt_fourth_training)
    with pytest.raises(KeyboardInterrupt):
        run.run()
    assert run.run().read_bytes() == expected.read_bytes()
    assert trained_rounds == [1, 1, 2, 2, 2, 2, 3, 3]
    assert [*run.folder.rglob("*.safetensors")] == [run.weights(3)]


def test_pooled_training_has_the_epochs_of_all_generations_and_a_refitted_head(federation):
    pooled = PooledTraining(federation)
    pooled.run()
    assert [point.epoch for point in load_curve(pooled.curve)] == [1, 2, 3, 4]
    images = pooled.hospital.train
    assert len(images) == sum(SIZES.values())
    logits = federation.evaluator.outputs(pooled.weights, images).logits.numpy()
    assert logits.mean(axis=0) == pytest.approx(0, abs=1e-4)  # a ridge head is centred on the balanced classes
    assert np.mean(logits.argmax(axis=1) == images.labels.numpy()) > 0.9


@pytest.mark.parametrize(("min_steps", "steps"), [(24, 2 * (36 + 24)), (800, 2 * (156 + 60))])
def test_pooled_training_has_the_steps_of_fedavg(federation, min_steps, steps):
    base = replace(federation.base, recipe=replace(federation.base.recipe, min_steps=min_steps))
    federation = replace(federation, base=base, settings=load_agent_settings(None, {}))
    steps_per_pass = sum(SIZES.values()) // 16
    assert sum(map(FedAvg(federation, FedAvgOptions(rounds=1)).steps_per_round, SIZES)) == steps
    assert steps <= PooledTraining(federation).passes * steps_per_pass < steps + steps_per_pass


def test_hospital_alone_has_a_head_of_its_own(federation):
    base = federation.base
    assert base.fixed_tensors
    Experiment(federation).run([RowKind.ALONE])
    images = federation.hospitals["south"].train
    logits = federation.evaluator.outputs(alone_weights(federation, "south"), images).logits.numpy()
    assert np.mean(logits.argmax(axis=1) == images.labels.numpy()) > 0.9  # the shared head is random
