"""One of several training processes of a test: `python -m tests.datavector.training.together BASE FOLDER RANK`.

FOLDER holds `set.pt`, images and labels. Left there are each process's `averages-<rank>.pt`, and the weights after one
step: in `usual`, and in `other-<rank>` with other images in the share of that process alone.
"""

from __future__ import annotations

import sys
import threading
from pathlib import Path

import torch
from torch import distributed

from datavector.artifacts.base_model import BaseModel
from datavector.training.lr_schedule import Schedule
from datavector.training.settings import TrainSettings
from datavector.training.trainer import Job, Team, fit

SETTINGS = TrainSettings(epochs=1, batch_size=24, learning_rate=3e-4, device="cpu", processes=3)


def averages(team: Team) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """Means of tensors that differ by process, one of them not contiguous; then of some with an infinity in one."""
    rank = team.rank
    mean = [torch.full((2, 3), float(rank)), (rank * torch.arange(4.0)).reshape(2, 2).T]
    not_finite = [torch.full((3,), torch.inf if rank == 2 else 1.0), torch.ones(2)]
    team.average(mean)
    team.average(not_finite)
    return mean, not_finite


def main() -> None:
    base, folder = BaseModel.load(Path(sys.argv[1])), Path(sys.argv[2])
    images, labels = torch.load(folder / "set.pt", weights_only=True)
    ((batch, _),) = Schedule(len(labels), SETTINGS).batches(0)
    world = SETTINGS.processes
    team = Team(torch.device("cpu"), int(sys.argv[3]), world)
    distributed.init_process_group("gloo", init_method=f"file://{folder}/meeting", rank=team.rank, world_size=world)
    torch.save(averages(team), folder / f"averages-{team.rank}.pt")
    others = {f"other-{other}": batch[other::world] for other in range(world)}
    for name, changed in {"usual": [], **others}.items():
        altered = images.clone()
        altered[changed] = 255 - altered[changed]
        job = Job(base, altered, labels, images[:0], labels[:0], SETTINGS, folder / name)
        fit(job, name, team, on_epoch=lambda _: None, on_step=lambda *_: None, stop=threading.Event())
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
