"""A training on several GPUs, with a process for each: all of them run `fit`.

The processes find each other by a file, and talk over loopback. torchrun does not serve here: it listens on every
address, and looks up this machine's name. The first process reports to the agent on standard output, in lines such as
`training:step [3, 80]`. To stop the processes, the agent closes their standard input, which also closes if the agent is
killed.
"""

from __future__ import annotations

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
from typing import Any

import torch
from torch import distributed

from datavector.artifacts.base_model import BaseModel
from datavector.errors import DataVectorError, Interrupted, recreate
from datavector.training.device import choose_device, find_cards
from datavector.training.settings import TrainSettings
from datavector.training.trainer import EpochReport, Job, Team, TrainingState, fit, save_file
from datavector.utils.child_python import python_module
from datavector.utils.console import Progress
from datavector.utils.fs import TEMPORARY, disk_full_at


def fit_together(
    job: Job, key: str, *, on_epoch: Callable[[EpochReport], None], on_step: Progress, stop: threading.Event
) -> TrainingState:
    """Runs `fit` in `job.settings.processes` processes."""
    ends: list[TrainingState | DataVectorError] = []
    failed: list[int] = []
    reports: dict[str, Callable[[Any], None]] = {
        "training:epoch": lambda report: on_epoch(EpochReport(**report)),
        "training:step": lambda steps: on_step(*steps),
        "training:done": lambda state: ends.append(TrainingState(**state)),
        "training:failed": lambda error: ends.append(recreate(**error)),
    }
    count = job.settings.processes
    with _shared_images(job) as images, ExitStack() as started:
        start = str(job.base.start) if job.base.start else None
        paths = {"base": str(job.base.path), "start": start, "folder": str(job.folder), "images": str(images)}
        order = json.dumps({**paths, "settings": job.settings.model_dump(), "key": key})
        processes = [started.enter_context(_start(order, rank, count)) for rank in range(count)]
        threading.Thread(target=_look_after, args=(processes, stop, failed), daemon=True).start()
        for line in processes[0].stdout or ():
            kind, _, content = line.partition(" ")
            if kind in reports:
                reports[kind](json.loads(content))
            else:
                sys.stderr.write(line)
    for end in ends:
        if isinstance(end, TrainingState):
            return end
        raise end
    if stop.is_set():
        raise Interrupted("training stopped", remedy="start it again to go on")
    raise DataVectorError(
        f"a training process ended with exit code {failed[0] if failed else processes[0].returncode}",
        remedy="see its output above; start it again to go on from the last checkpoint",
    )


@contextmanager
def _shared_images(job: Job) -> Iterator[Path]:
    """A file with the images, for all processes. If this one is killed, `remove_leftovers` removes the file."""
    tensors = {"images": job.images, "labels": job.labels, "val_images": job.val_images, "val_labels": job.val_labels}
    content = {
        **tensors,
        "sizes": tuple(job.sizes),
        "val_sizes": tuple(job.val_sizes),
        "min_steps": job.min_steps,
        "starting_head": dict(job.starting_head),
    }
    with disk_full_at(job.folder):
        job.folder.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=job.folder, prefix=".images.", suffix=TEMPORARY) as file:
            save_file(content, file)
            file.flush()
            try:
                yield Path(file.name)
            finally:
                _meeting(Path(file.name)).unlink(missing_ok=True)


def _meeting(images: Path) -> Path:
    """The file by which the processes find each other; `remove_leftovers` knows its name, too."""
    return images.with_name(images.name.replace("images", "meeting", 1))


def _start(order: str, rank: int, count: int) -> subprocess.Popen[str]:
    """Starts one of the processes."""
    loopback = dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"), "lo") if sys.platform == "linux" else {}
    return subprocess.Popen(
        [*python_module("datavector.training.distributed"), order, str(rank)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE if rank == 0 else sys.stderr,
        text=True,
        env={**loopback, **os.environ, "OMP_NUM_THREADS": str(max(1, torch.get_num_threads() // count))},
        start_new_session=True,  # so that Ctrl-C reaches only the agent, which then stops the processes in order
    )


def _look_after(processes: Sequence[subprocess.Popen[str]], stop: threading.Event, failed: list[int]) -> None:
    """Closes the processes' standard input once `stop` is set; if one has failed, notes its exit code, and ends all."""
    while any(each.poll() is None for each in processes):
        if codes := [each.returncode for each in processes if each.poll()]:
            failed += codes
            for each in processes:
                each.kill()
        if stop.wait(0.2):
            for each in processes:
                if each.stdin:
                    each.stdin.close()
            time.sleep(0.2)


# --- In each of the processes ---------------------------------------------------------------------------------


def main() -> None:
    """Trains as one of several processes: `python -m datavector.training.distributed ORDER RANK`, where ORDER is JSON.

    A training that was stopped or failed with a DataVectorError in all processes also ends with exit code 0, and the
    first process reports the error.
    """
    order, rank = json.loads(sys.argv[1]), int(sys.argv[2])
    settings = TrainSettings.model_construct(**order["settings"])
    device = choose_device(settings.device)
    if device.type == "cuda":
        device = torch.device("cuda", find_cards()[rank])
        torch.cuda.set_device(device)
    team = Team(device, rank, settings.processes)
    stop, met = threading.Event(), threading.Event()
    threading.Thread(target=_stop_at_end_of_input, args=(stop, met), daemon=True).start()
    meeting = distributed.FileStore(  # type: ignore[attr-defined]
        str(_meeting(Path(order["images"]))), team.world
    )
    backend = "nccl" if device.type == "cuda" else "gloo"
    distributed.init_process_group(backend, store=meeting, rank=rank, world_size=team.world)
    met.set()

    def report(kind: str, content: object) -> None:
        if team.rank == 0:
            print(f"training:{kind}", json.dumps(content), flush=True)

    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    try:
        content = torch.load(order["images"], mmap=True, weights_only=True)
        base = BaseModel.load(Path(order["base"]))
        base = base.going_on(Path(order["start"])) if order["start"] else base
        job = Job(base=base, settings=settings, folder=Path(order["folder"]), **content)
        state = fit(
            job,
            order["key"],
            team,
            on_epoch=lambda epoch: report("epoch", asdict(epoch)),
            on_step=lambda *steps: report("step", steps),
            stop=stop,
        )
        report("done", asdict(state))
    except DataVectorError as error:
        report("failed", {"name": type(error).__name__, "message": error.message, "remedy": error.remedy})
        if isinstance(error.__cause__, RuntimeError):  # torch's, in this process alone: the others would wait for it
            sys.stderr.write(f"{error}\n" if team.rank else "")
            os._exit(1)  # to leave the group would wait for the others, too
    distributed.destroy_process_group()


def _stop_at_end_of_input(stop: threading.Event, met: threading.Event) -> None:
    while os.read(0, 1):  # reading sys.stdin would hold its lock, on which forked workers then wait forever
        pass
    if not met.is_set():  # and may never meet
        os._exit(1)
    stop.set()


if __name__ == "__main__":
    main()
