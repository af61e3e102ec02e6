"""Data-parallel training on one machine, with one worker process per GPU. Every worker runs `fit`.

The workers rendezvous through a file and communicate over loopback. torchrun is unsuitable because it listens on all
interfaces and resolves the machine's host name. Rank 0 reports to the parent process on standard output, in lines such
as `training:step [3, 80]`. The parent stops the workers by closing their standard input, which also closes if the
parent is killed.

Tests: tests/datavector/training/test_train.py, tests/gpu/test_commands.py.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import IO, Any

import torch
from torch import distributed

from datavector.artifacts.base_model import BaseModelFolder
from datavector.data.mapped_tensor import map_tensor
from datavector.errors import DataVectorError, GpuBusy, Interrupted, rebuild_error
from datavector.training.device import choose_device, find_matching_gpus, translate_device_errors
from datavector.training.settings import TrainSettings
from datavector.training.trainer import (
    RESUME_REMEDY,
    DistributedContext,
    EpochReport,
    TrainingRun,
    TrainingState,
    fit,
    torch_save,
)
from datavector.utils.child_python import python_module
from datavector.utils.console import ProgressCallback
from datavector.utils.fs import TEMPORARY_SUFFIX, translate_disk_full

POLL_INTERVAL_SECONDS = 0.2
MAPPED_TENSORS = ("images", "val_images")


def fit_distributed(
    run: TrainingRun,
    checkpoint_key: str,
    *,
    on_epoch: Callable[[EpochReport], None],
    on_step: ProgressCallback,
    stop: threading.Event,
) -> TrainingState:
    """Run `fit` in `run.settings.processes` worker processes, and relay their progress, result and errors."""
    outcomes: list[TrainingState | DataVectorError] = []
    failure_codes: list[int] = []
    handlers: dict[str, Callable[[Any], None]] = {
        "training:epoch": lambda report: on_epoch(EpochReport(**report)),
        "training:step": lambda steps: on_step(*steps),
        "training:done": lambda state: outcomes.append(TrainingState(**state)),
        "training:failed": lambda error: outcomes.append(rebuild_error(**error)),
    }
    world_size = run.settings.processes
    with _shared_data_file(run) as data_path, ExitStack() as stack:
        config = {
            "base": str(run.base.path),
            "start": str(run.base.start) if run.base.start else None,
            "folder": str(run.folder),
            "data": str(data_path),
            "settings": run.settings.model_dump(),
            "key": checkpoint_key,
        }
        workers = [stack.enter_context(_start_worker(config, rank, world_size)) for rank in range(world_size)]
        threading.Thread(target=_supervise_workers, args=(workers, stop, failure_codes), daemon=True).start()
        for line in workers[0].stdout or ():
            kind, _, payload = line.partition(" ")
            if kind in handlers:
                handlers[kind](json.loads(payload))
            else:
                sys.stderr.write(line)

    if outcomes:
        outcome = outcomes[0]
        if isinstance(outcome, DataVectorError):
            raise outcome
        return outcome
    if stop.is_set():
        raise Interrupted("training stopped", remedy=RESUME_REMEDY)
    exit_code = failure_codes[0] if failure_codes else workers[0].returncode
    if exit_code == os.EX_TEMPFAIL:
        raise GpuBusy("one of the GPUs is full or busy", remedy="see the training process's output above")
    raise DataVectorError(
        f"a training process ended with exit code {exit_code}",
        remedy="see its output above; start training again to resume from the last checkpoint",
    )


@contextmanager
def _shared_data_file(run: TrainingRun) -> Iterator[Path]:
    """Write the run's data to temporary files, for `_read_shared_data` in each worker.

    If this process is killed, `remove_leftovers` deletes the files later.
    """
    data: dict[str, Any] = {
        "labels": run.labels,
        "val_labels": run.val_labels,
        "case_sizes": tuple(run.case_sizes),
        "val_case_sizes": tuple(run.val_case_sizes),
        "min_steps": run.min_steps,
    }
    with translate_disk_full(run.folder), ExitStack() as cleanup:
        run.folder.mkdir(parents=True, exist_ok=True)

        def new_file() -> IO[bytes]:
            file = tempfile.NamedTemporaryFile(dir=run.folder, prefix=".images.", suffix=TEMPORARY_SUFFIX)  # noqa: SIM115
            cleanup.callback(file.close)  # `with` leaves the file behind if the disk is full
            return file

        for name in MAPPED_TENSORS:
            images = getattr(run, name)
            file = new_file()
            file.writelines(image.numpy().tobytes() for image in images)
            file.flush()
            data[name] = (file.name, tuple(images.shape), images.dtype)
        file = new_file()
        torch_save(data, file)
        file.flush()
        cleanup.callback(_rendezvous_path(Path(file.name)).unlink, missing_ok=True)
        yield Path(file.name)


def _read_shared_data(path: Path) -> dict[str, Any]:
    """Map the images. A private mapping of `torch.load` must fit into memory, and FUSE may reject a shared one."""
    data: dict[str, Any] = torch.load(path, weights_only=True)
    for name in MAPPED_TENSORS:
        file_name, shape, dtype = data[name]
        with Path(file_name).open("rb") as file:
            data[name] = map_tensor(file, shape, dtype)
    return data


def _rendezvous_path(data_path: Path) -> Path:
    """Return the path of the workers' `FileStore`. Its name, too, is one that `remove_leftovers` recognizes."""
    return data_path.with_name(data_path.name.replace("images", "meeting", 1))


def _start_worker(config: dict[str, Any], rank: int, world_size: int) -> subprocess.Popen[str]:
    environment = dict(os.environ)
    environment["OMP_NUM_THREADS"] = str(max(1, torch.get_num_threads() // world_size))
    if sys.platform == "linux":
        environment.setdefault("GLOO_SOCKET_IFNAME", "lo")
        environment.setdefault("NCCL_SOCKET_IFNAME", "lo")
    return subprocess.Popen(
        [*python_module("datavector.training.distributed"), json.dumps(config), str(rank)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE if rank == 0 else sys.stderr,
        text=True,
        env=environment,
        start_new_session=True,  # Ctrl-C then reaches only the parent, which stops the workers gracefully.
    )


def _supervise_workers(
    workers: Sequence[subprocess.Popen[str]], stop: threading.Event, failure_codes: list[int]
) -> None:
    """Close the workers' standard input once `stop` is set. If a worker fails, record its exit code and kill all."""
    while any(worker.poll() is None for worker in workers):
        exit_codes = [worker.returncode for worker in workers if worker.poll()]
        if exit_codes:
            failure_codes.extend(exit_codes)
            for worker in workers:
                worker.kill()
        if stop.wait(POLL_INTERVAL_SECONDS):
            for worker in workers:
                if worker.stdin:
                    worker.stdin.close()
            time.sleep(POLL_INTERVAL_SECONDS)


# --- Worker process ----------------------------------------------------------------------------------------------


def main() -> None:
    """Run one worker: `python -m datavector.training.distributed CONFIG_JSON RANK`.

    If training is interrupted, or raises a `DataVectorError` on all ranks, rank 0 reports the error and the exit code
    is still 0.
    """
    config = json.loads(sys.argv[1])
    rank = int(sys.argv[2])
    settings = TrainSettings.model_construct(**config["settings"])
    device = choose_device(settings.device)
    if device.type != "cpu":
        device = torch.device(device.type, find_matching_gpus(device)[rank])
    context = DistributedContext(device, rank, settings.processes)

    stop = threading.Event()
    rendezvous_done = threading.Event()
    threading.Thread(target=_stop_when_stdin_closes, args=(stop, rendezvous_done), daemon=True).start()

    def report(kind: str, payload: object) -> None:
        if rank == 0:
            print(f"training:{kind}", json.dumps(payload), flush=True)

    try:
        _join_process_group(context, _rendezvous_path(Path(config["data"])))
        rendezvous_done.set()
        signal.signal(signal.SIGTERM, lambda *_: stop.set())
        data = _read_shared_data(Path(config["data"]))
        base = BaseModelFolder.load(Path(config["base"]))
        if config["start"]:
            base = base.starting_from(Path(config["start"]))
        run = TrainingRun(base=base, settings=settings, folder=Path(config["folder"]), **data)
        state = fit(
            run,
            config["key"],
            context,
            on_epoch=lambda epoch_report: report("epoch", asdict(epoch_report)),
            on_step=lambda *steps: report("step", steps),
            stop=stop,
        )
        report("done", asdict(state))
    except DataVectorError as error:
        report("failed", {"name": type(error).__name__, "message": error.message, "remedy": error.remedy})
        if isinstance(error.__cause__, RuntimeError):
            # A device error affects only this rank. The others are blocked in a collective, so destroying the process
            # group would deadlock.
            if rank != 0:
                sys.stderr.write(f"{error}\n")
            os._exit(os.EX_TEMPFAIL if isinstance(error, GpuBusy) else 1)
    distributed.destroy_process_group()


@translate_device_errors()
def _join_process_group(context: DistributedContext, rendezvous_path: Path) -> None:
    if context.device.type != "cpu":
        torch.accelerator.set_device_index(context.device)
    store = distributed.FileStore(str(rendezvous_path), context.world_size)  # type: ignore[attr-defined]
    backend = distributed.get_default_backend_for_device(context.device)
    distributed.init_process_group(backend, store=store, rank=context.rank, world_size=context.world_size)


def _stop_when_stdin_closes(stop: threading.Event, rendezvous_done: threading.Event) -> None:
    while os.read(0, 1):  # Reading `sys.stdin` would hold its lock, and forked children would deadlock on it.
        pass
    if not rendezvous_done.is_set():  # The other workers may never arrive.
        os._exit(1)
    stop.set()


if __name__ == "__main__":
    main()
