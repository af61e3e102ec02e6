"""One rank of a distributed test run: `python -m tests.datavector.training.distributed_worker BASE FOLDER RANK`.

Reads images and labels from `FOLDER/set.pt`. Writes this rank's all-reduce results to `averages-<rank>.pt`, and the
weights after one step to `usual` (the original images) and to `other-<rank>` (only that rank's images inverted).
"""

import sys
import threading
from pathlib import Path

import torch
from torch import distributed

from datavector.artifacts.base_model import BaseModelFolder
from datavector.training.lr_schedule import BatchSchedule
from datavector.training.settings import TrainSettings
from datavector.training.trainer import DistributedContext, TrainingRun, fit

SETTINGS = TrainSettings(epochs=1, batch_size=24, learning_rate=3e-4, device="cpu", processes=3)


def all_reduce_examples(context: DistributedContext) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """Average tensors that differ by rank (one is not contiguous), then tensors with an infinity on one rank."""
    rank = context.rank
    mean = [torch.full((2, 3), float(rank)), (rank * torch.arange(4.0)).reshape(2, 2).T]
    not_finite = [torch.full((3,), torch.inf if rank == 2 else 1.0), torch.ones(2)]
    context.all_reduce_mean(mean)
    context.all_reduce_mean(not_finite)
    return mean, not_finite


def main() -> None:
    base = BaseModelFolder.load(Path(sys.argv[1]))
    folder = Path(sys.argv[2])
    rank = int(sys.argv[3])
    world_size = SETTINGS.processes
    context = DistributedContext(torch.device("cpu"), rank, world_size)
    distributed.init_process_group("gloo", init_method=f"file://{folder}/rendezvous", rank=rank, world_size=world_size)
    torch.save(all_reduce_examples(context), folder / f"averages-{rank}.pt")

    images, labels = torch.load(folder / "set.pt", weights_only=True)
    (batch,) = BatchSchedule(len(labels), SETTINGS).batches(0)
    inverted_indices: dict[str, list[int]] = {"usual": []}
    for inverted_rank in range(world_size):
        inverted_indices[f"other-{inverted_rank}"] = batch.indices[inverted_rank::world_size]
    for name, indices in inverted_indices.items():
        altered = images.clone()
        altered[indices] = 255 - altered[indices]
        run = TrainingRun(base, altered, labels, images[:0], labels[:0], SETTINGS, folder / name)
        fit(run, name, context, on_epoch=lambda _: None, on_step=lambda *_: None, stop=threading.Event())
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
