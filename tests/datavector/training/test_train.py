import math
import os
import signal
import subprocess
import threading
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch

from datavector.artifacts.base_model import is_batchnorm_statistic
from datavector.backbones.factory import build_model, load_weights
from datavector.base_creation.create_base import create_base
from datavector.data import DecodedImages
from datavector.errors import ArtifactError, DataError, DataVectorError, DiskFull, Interrupted, UsageError
from datavector.evaluation.classification import accuracy
from datavector.training import train as training
from datavector.training import trainer
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector.training.trainer import (
    class_log_prior,
    is_significantly_worse,
)
from tests.datavector.training.samples import CLASSES, SIZE
from tests.harness.forking import popen, start

SETTINGS = TrainSettings(epochs=3, batch_size=8, device="cpu")
ONE_EPOCH = SETTINGS.model_copy(update={"epochs": 1})


@pytest.fixture(scope="module")
def reference_result(base, train_set, val_set, tmp_path_factory):
    return train(base, train_set, val_set, SETTINGS, tmp_path_factory.mktemp("reference"))


@pytest.fixture(scope="module")
def reference_weights(reference_result):
    return reference_result.weights.read_bytes()


@pytest.fixture(scope="module")
def one_epoch_weights(base, train_set, val_set, tmp_path_factory):
    """The weights after one epoch."""
    return train(base, train_set, val_set, ONE_EPOCH, tmp_path_factory.mktemp("brief")).weights.read_bytes()


def test_training_learns_colour_classes_and_reports_every_epoch(train_set, val_set, tmp_path):
    base = create_base(
        tmp_path / "base", architecture="efficientnet_lite0", classes=CLASSES, size=SIZE, measured_noise=0
    )
    settings = TrainSettings(epochs=6, batch_size=8, learning_rate=1e-3, device="cpu")
    reports = []
    result = train(base, train_set, val_set, settings, tmp_path / "run", on_epoch=reports.append)
    network = build_model(base)
    load_weights(network, base, result.weights)
    assert accuracy(run_inference(network, base, val_set.images).confusion(val_set.labels)) > 0.6
    assert [report.epoch for report in reports] == list(range(1, 7))
    assert tuple(reports) == result.history
    assert result.validation.sum() == len(val_set)
    assert result.num_samples == len(train_set)


def test_batchnorm_weights_are_trained_against_frozen_statistics(base, train_set, tmp_path):
    modes = set()

    def record_mode(layer, _inputs):
        modes.add((type(layer), layer.training))

    with torch.nn.modules.module.register_module_forward_pre_hook(record_mode):
        tuned = train(base, train_set, None, ONE_EPOCH, tmp_path).tensors(base)
    assert (torch.nn.Dropout, True) in modes
    assert (torch.nn.BatchNorm2d, True) not in modes
    assert not any(map(is_batchnorm_statistic, tuned))
    with base.open() as file:
        assert not np.array_equal(tuned["features.0.1.weight"], file.read("features.0.1.weight"))


def test_training_resumes_bit_identically_after_every_step_despite_global_reseeding(
    base, train_set, val_set, tmp_path, reference_weights
):
    stop = threading.Event()
    steps = []
    stop.set()
    with pytest.raises(Interrupted):
        train(base, train_set, val_set, SETTINGS, tmp_path, stop=stop, on_step=pytest.fail)

    def stop_after_step(done, _total):
        steps.append(done)
        stop.set()

    for number in range(9):
        stop.clear()
        torch.manual_seed(number)
        with nullcontext() if number == 8 else pytest.raises(Interrupted):  # the last step completes the run
            train(base, train_set, val_set, SETTINGS, tmp_path, stop=stop, on_step=stop_after_step)
    assert steps == [1, 2, 3, 4, 5, 6, 7, 8, 9]
    assert (tmp_path / training.TUNED_WEIGHTS_FILE).read_bytes() == reference_weights


def test_finished_training_returns_saved_result_without_retraining(base, train_set, val_set, reference_result):
    second_result = train(base, train_set, val_set, SETTINGS, reference_result.weights.parent, on_epoch=pytest.fail)
    assert second_result.history == reference_result.history
    assert sorted(path.name for path in reference_result.weights.parent.iterdir()) == [
        training.RESULT_FILE,
        training.TUNED_WEIGHTS_FILE,
    ]


@pytest.mark.parametrize(("interval", "checkpoints"), [(math.inf, 0), (0, SETTINGS.epochs)])
def test_large_network_is_checkpointed_by_time_and_when_stopped(
    base, train_set, tmp_path, monkeypatch, interval, checkpoints
):
    monkeypatch.setattr(trainer, "LARGE_WEIGHTS_BYTES", 0)
    monkeypatch.setattr(trainer, "LARGE_CHECKPOINT_INTERVAL_SECONDS", interval)
    with patch.object(trainer, "torch_save", wraps=trainer.torch_save) as save:
        whole = train(base, train_set, None, SETTINGS, tmp_path / "whole")
    assert save.call_count == checkpoints
    stop = threading.Event()
    with pytest.raises(Interrupted):
        train(base, train_set, None, SETTINGS, tmp_path, stop=stop, on_epoch=lambda _: stop.set())
    reports = []
    resumed = train(base, train_set, None, SETTINGS, tmp_path, on_epoch=reports.append)
    assert [report.epoch for report in reports] == [2, 3]
    assert resumed.weights.read_bytes() == whole.weights.read_bytes()


def test_first_epoch_of_large_network_replaces_another_runs_checkpoint(base, train_set, val_set, tmp_path, monkeypatch):
    monkeypatch.setattr(trainer, "LARGE_WEIGHTS_BYTES", 0)
    monkeypatch.setattr(trainer, "LARGE_CHECKPOINT_INTERVAL_SECONDS", 1e9)
    path = tmp_path / training.CHECKPOINT_FILE
    torch.save({"key": "another run", "progress": {"best": 0}}, path)
    keys = []
    train(base, train_set, val_set, ONE_EPOCH, tmp_path, on_epoch=lambda _: keys.append(torch.load(path)["key"]))
    assert keys[0] != "another run"


def test_checkpoint_and_weights_files_have_mode_0600(base, train_set, val_set, tmp_path, reference_result):
    stop = threading.Event()
    with pytest.raises(Interrupted):
        train(base, train_set, val_set, SETTINGS, tmp_path, stop=stop, on_epoch=lambda _: stop.set())
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}
    assert modes == {training.CHECKPOINT_FILE: 0o600, training.BEST_WEIGHTS_FILE: 0o600}
    assert reference_result.weights.stat().st_mode & 0o777 == 0o600


def test_interrupted_result_write_never_pairs_stale_result_with_new_weights(
    base, train_set, val_set, tmp_path, one_epoch_weights, monkeypatch
):
    train(base, train_set, val_set, ONE_EPOCH, tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(training, "write_json", interrupt)
        with pytest.raises(KeyboardInterrupt):
            train(base, train_set, val_set, ONE_EPOCH.model_copy(update={"seed": 1}), tmp_path)
    assert (tmp_path / training.TUNED_WEIGHTS_FILE).read_bytes() != one_epoch_weights, (
        "another seed gives other weights"
    )
    assert train(base, train_set, val_set, ONE_EPOCH, tmp_path).weights.read_bytes() == one_epoch_weights


def interrupt(*_):
    raise KeyboardInterrupt


def test_training_computes_dataset_fingerprint_once(base, train_set, val_set, tmp_path, monkeypatch):
    calls = []
    fingerprint = training.TrainingRun.fingerprint
    monkeypatch.setattr(
        training.TrainingRun, "fingerprint", lambda *arguments: calls.append(arguments) or fingerprint(*arguments)
    )
    train(base, train_set, val_set, ONE_EPOCH, tmp_path)
    assert len(calls) == 1


def test_checkpoint_of_different_dataset_is_discarded(base, train_set, val_set, tmp_path, one_epoch_weights):
    stop = threading.Event()
    subset = DecodedImages(train_set.images[:20], train_set.labels[:20], train_set.records[:20], ())
    with pytest.raises(Interrupted):
        train(base, subset, val_set, ONE_EPOCH, tmp_path, stop=stop, on_step=lambda *_: stop.set())
    assert train(base, train_set, val_set, ONE_EPOCH, tmp_path).weights.read_bytes() == one_epoch_weights


def test_checkpoint_of_different_precision_is_discarded(base, train_set, val_set, tmp_path, one_epoch_weights):
    stop = threading.Event()
    bfloat16 = ONE_EPOCH.model_copy(update={"precision": "bfloat16"})
    with pytest.raises(Interrupted):
        train(base, train_set, val_set, bfloat16, tmp_path, stop=stop, on_step=lambda *_: stop.set())
    assert train(base, train_set, val_set, ONE_EPOCH, tmp_path).weights.read_bytes() == one_epoch_weights


@pytest.mark.parametrize("damage", ["half", "cut", "empty", "foreign"])
def test_corrupted_checkpoint_is_discarded(base, train_set, val_set, tmp_path, one_epoch_weights, damage):
    torch.save([1, 2, 3], tmp_path / "foreign")
    foreign = (tmp_path / "foreign").read_bytes()
    content = {"half": b"half a checkpoint", "cut": foreign[:-100], "empty": b"", "foreign": foreign}[damage]
    (tmp_path / training.CHECKPOINT_FILE).write_bytes(content)
    assert train(base, train_set, val_set, ONE_EPOCH, tmp_path).weights.read_bytes() == one_epoch_weights


def test_training_restarts_when_best_weights_file_is_corrupted(base, train_set, val_set, tmp_path, reference_weights):
    stop = threading.Event()
    with pytest.raises(Interrupted):
        train(base, train_set, val_set, SETTINGS, tmp_path, stop=stop, on_epoch=lambda _: stop.set())
    (tmp_path / training.BEST_WEIGHTS_FILE).write_bytes(b"")
    steps = []
    restarted = train(base, train_set, val_set, SETTINGS, tmp_path, on_step=lambda done, _: steps.append(done))
    assert (steps[0], restarted.weights.read_bytes()) == (1, reference_weights)


@pytest.mark.skipif(not Path("/proc/self/mem").exists(), reason="needs /proc/self/mem to cause an I/O error")
def test_io_error_reading_checkpoint_is_raised_not_treated_as_corruption(base, train_set, val_set, tmp_path):
    (tmp_path / training.CHECKPOINT_FILE).symlink_to("/proc/self/mem")  # reading at offset 0 fails with EIO
    with pytest.raises(OSError, match="Input/output error"):
        train(base, train_set, val_set, SETTINGS, tmp_path)


@pytest.mark.parametrize("error", [MemoryError(), RuntimeError("DefaultCPUAllocator: can't allocate memory")])
def test_out_of_memory_loading_checkpoint_is_raised_not_treated_as_corruption(
    base, train_set, val_set, tmp_path, monkeypatch, error
):
    def raise_out_of_memory(*_, **__):
        raise error

    torch.save({}, tmp_path / training.CHECKPOINT_FILE)
    monkeypatch.setattr(torch, "load", raise_out_of_memory)
    with pytest.raises(type(error)):
        train(base, train_set, val_set, SETTINGS, tmp_path)


def test_last_epoch_is_kept_without_validation_set(base, train_set, tmp_path):
    result = train(base, train_set, None, SETTINGS.model_copy(update={"epochs": 2}), tmp_path)
    assert result.epoch == 2
    assert not result.validation.any()


def test_is_significantly_worse_accounts_for_validation_set_size():
    assert not is_significantly_worse(0.8, 0.9, 18)
    assert is_significantly_worse(0.5, 0.9, 18)
    assert is_significantly_worse(0.87, 0.9, 2000)
    assert not is_significantly_worse(0.9, 0.9, 2000)
    assert not is_significantly_worse(float("nan"), 0.0, 0)


def test_training_with_an_empty_class_gives_finite_weights(base, train_set, val_set, tmp_path):
    is_kept = train_set.labels < 2
    subset = DecodedImages(
        train_set.images[is_kept], train_set.labels[is_kept], train_set.records[: int(is_kept.sum())], ()
    )
    result = train(base, subset, val_set, ONE_EPOCH, tmp_path)
    assert all(np.isfinite(tensor).all() for tensor in result.tensors(base).values())
    assert class_log_prior(torch.tensor([0, 0, 1]), 4).isfinite().all()


def test_class_with_too_few_images_is_excluded_from_training(base, train_set, tmp_path):
    """Only one class remains, so there is no gradient and only weight decay changes the weights."""
    indices = np.concatenate([np.flatnonzero(train_set.labels == label)[:count] for label, count in ((0, 9), (1, 4))])
    subset = DecodedImages(train_set.images[indices], train_set.labels[indices], train_set.records[: len(indices)], ())
    result = train(base, subset, None, ONE_EPOCH, tmp_path)
    assert result.num_samples == 0
    with base.open() as file:
        for name, tensor in result.tensors(base).items():
            np.testing.assert_allclose(tensor, file.read(name), rtol=1e-3, atol=1e-7)


def test_divergent_training_raises_artifact_error(base, train_set, val_set, tmp_path):
    with pytest.raises(ArtifactError, match="diverged"):
        train(base, train_set, val_set, ONE_EPOCH.model_copy(update={"weight_decay": 1e30}), tmp_path)


def test_full_disk_while_saving_checkpoint_raises_disk_full(base, train_set, val_set, tmp_path, small_disk):
    small_disk(tmp_path / "disk", 2 * base.layout.size >> 20)  # a checkpoint has three times the weights
    with pytest.raises(DiskFull, match=r"on the disk of .*checkpoint\.pt"):
        train(base, train_set, val_set, SETTINGS, tmp_path / "disk")
    assert [path.name for path in (tmp_path / "disk").iterdir()] == [training.BEST_WEIGHTS_FILE]


def test_full_disk_while_writing_dataset_for_workers_raises_disk_full(base, train_set, val_set, tmp_path, small_disk):
    small_disk(tmp_path / "disk", 1)
    (tmp_path / "disk" / "other").write_bytes(bytes((1 << 20) - train_set.images.nbytes // 2))
    with pytest.raises(DiskFull, match="on the disk of"):
        train(base, train_set, val_set, SETTINGS.model_copy(update={"processes": 2}), tmp_path / "disk")
    assert [path.name for path in (tmp_path / "disk").iterdir()] == ["other"]


def test_shared_memory_error_advises_shm_size(base, train_set, val_set, tmp_path, monkeypatch):
    message = (
        "Error while creating shared memory segment /dev/shm/nccl-1 (size 9637), error: No space left on device (28)"
    )

    def raise_shm_error(*_, **__):
        raise RuntimeError(message)

    monkeypatch.setattr(trainer, "forward_logits", raise_shm_error)
    with pytest.raises(DataVectorError, match=r"more shared memory than /dev/shm has; .* --shm-size"):
        train(base, train_set, val_set, SETTINGS, tmp_path)


def test_mnasnet_with_versioned_state_dict_trains_and_resumes(train_set, tmp_path):
    base = create_base(
        tmp_path / "base", architecture="mnasnet0_5", classes=CLASSES, size=SIZE, weights="random", measured_noise=0
    )
    settings = TrainSettings(epochs=1, batch_size=13, device="cpu")
    stop = threading.Event()
    with pytest.raises(Interrupted):
        train(base, train_set, None, settings, tmp_path / "run", stop=stop, on_step=lambda *_: stop.set())
    assert train(base, train_set, None, settings, tmp_path / "run").epoch == 1


def test_training_on_one_image_raises_data_error(base, train_set, val_set, tmp_path):
    single_image = DecodedImages(train_set.images[:1], train_set.labels[:1], train_set.records[:1], ())
    with pytest.raises(DataError):
        train(base, single_image, val_set, SETTINGS, tmp_path)


@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without a GPU")
def test_cuda_device_without_gpu_raises_usage_error(base, train_set, val_set, tmp_path):
    with pytest.raises(UsageError, match="no GPU"):
        train(base, train_set, val_set, TrainSettings(device="cuda"), tmp_path)


# --- Distributed training. Summation order only matters with three or more ranks.


@pytest.fixture
def fork_workers(monkeypatch):
    """Fork the workers instead of starting new interpreters."""
    monkeypatch.setattr(subprocess, "Popen", popen)


@pytest.fixture
def two_processes():
    return SETTINGS.model_copy(update={"processes": 2})


def test_distributed_training_resumes_bit_identically(base, train_set, val_set, tmp_path, fork_workers, capfd):
    settings = SETTINGS.model_copy(update={"batch_size": 6, "processes": 3})
    reports = []
    stop = threading.Event()
    uninterrupted = train(base, train_set, val_set, settings, tmp_path / "whole", on_epoch=reports.append)
    assert [report.epoch for report in reports] == [1, 2, 3]
    assert uninterrupted.history == tuple(reports)
    assert sorted(path.name for path in uninterrupted.weights.parent.iterdir()) == [
        training.RESULT_FILE,
        training.TUNED_WEIGHTS_FILE,
    ]
    with pytest.raises(Interrupted):
        train(base, train_set, val_set, settings, tmp_path / "parts", stop=stop, on_epoch=lambda _: stop.set())
    assert "Traceback" not in capfd.readouterr().err
    assert sorted(path.name for path in (tmp_path / "parts").iterdir()) == [
        training.BEST_WEIGHTS_FILE,
        training.CHECKPOINT_FILE,
    ]
    resumed = train(base, train_set, val_set, settings, tmp_path / "parts")
    assert resumed.weights.read_bytes() == uninterrupted.weights.read_bytes()
    assert [report.train_loss for report in resumed.history] == [report.train_loss for report in uninterrupted.history]


def test_divergent_distributed_training_raises_without_worker_traceback(
    base, train_set, val_set, tmp_path, two_processes, fork_workers, capfd
):
    with pytest.raises(ArtifactError, match="diverged in epoch 1; lower learning_rate"):
        train(base, train_set, val_set, two_processes.model_copy(update={"weight_decay": 1e30}), tmp_path)
    assert "Traceback" not in capfd.readouterr().err


def test_full_disk_on_rank_0_raises_disk_full_without_hanging(
    base, train_set, val_set, tmp_path, two_processes, fork_workers, small_disk, capfd
):
    small_disk(tmp_path / "disk", 2 * base.layout.size >> 20)
    with pytest.raises(DiskFull, match=r"on the disk of .*checkpoint\.pt"):
        train(base, train_set, val_set, two_processes, tmp_path / "disk")
    assert "Traceback" not in capfd.readouterr().err
    assert [path.name for path in (tmp_path / "disk").iterdir()] == [training.BEST_WEIGHTS_FILE]


@pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="needs /proc to find the worker")
def test_killed_worker_aborts_distributed_training_and_keeps_checkpoint(
    base, train_set, val_set, tmp_path, two_processes
):
    def kill_rank_1(_):
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                command = (process / "cmdline").read_bytes()
                if str(tmp_path).encode() in command and command.endswith(b"\x001\0"):
                    os.kill(int(process.name), signal.SIGKILL)

    with pytest.raises(DataVectorError, match=r"ended with exit code -9; .* resume from the last checkpoint"):
        train(
            base,
            train_set,
            val_set,
            two_processes.model_copy(update={"epochs": 50}),
            tmp_path,
            on_epoch=kill_rank_1,
        )
    assert sorted(path.name for path in tmp_path.iterdir()) == [training.BEST_WEIGHTS_FILE, training.CHECKPOINT_FILE]


@pytest.fixture(scope="module")
def worker_output(base, train_set, tmp_path_factory):
    """The folder that three ranks of `distributed_worker` have written to."""
    folder = tmp_path_factory.mktemp("together")
    torch.save((train_set.images, train_set.labels), folder / "set.pt")
    processes = [
        start(
            "tests.datavector.training.distributed_worker", base.path, folder, str(rank),
            code=Path(__file__).parents[3], output=folder / f"{rank}.log", environment=os.environ,
        )
        for rank in range(3)
    ]  # fmt: skip
    for rank, process in enumerate(processes):
        assert process.wait() == 0, (folder / f"{rank}.log").read_text()
    return folder


def test_all_reduce_mean_averages_and_propagates_infinity_to_every_rank(worker_output):
    for rank in range(3):
        mean, not_finite = torch.load(worker_output / f"averages-{rank}.pt", weights_only=True)
        assert torch.equal(mean[0], torch.full((2, 3), 1.0))
        assert torch.equal(mean[1], torch.arange(4.0).reshape(2, 2).T)
        assert not_finite[0].isinf().all()
        assert not_finite[1].isfinite().all()


def test_images_of_every_rank_affect_the_weights(base, worker_output):
    def read_weights(name):
        with base.open_weights(worker_output / name / training.BEST_WEIGHTS_FILE) as file:
            return {tensor: file.read(tensor) for tensor in file.layout.by_name}

    baseline = read_weights("usual")
    for rank in range(3):
        assert any(not np.array_equal(baseline[name], tensor) for name, tensor in read_weights(f"other-{rank}").items())
