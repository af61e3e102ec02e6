"""`datavector check`: opens every image of a hospital, and prints everything that is wrong with them.

It needs no certificate and no network, so a hospital can begin with it. The checks themselves are in
`datavector.data.checks`.
"""

from __future__ import annotations

import resource
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from math import ceil
from pathlib import Path
from time import monotonic
from typing import Unpack

import torch
from rich.table import Table

from agent.settings import Data
from datavector.artifacts.base_model import BaseModel, Input, Seeing
from datavector.backbones.dinov2 import SIZE
from datavector.backbones.factory import IMAGENET_MEAN, IMAGENET_STD, create_base
from datavector.backbones.pretrained import RANDOM
from datavector.data import Checked, DataSummary, Images, Record, check
from datavector.data.checks.csv_report import require_free, write_table
from datavector.data.checks.html_report import write_page
from datavector.labels import Classes, multilabel_classes
from datavector.training.activation_cache import count_batches
from datavector.training.create_base import read_classes
from datavector.training.device import choose_device
from datavector.training.disk_usage import room, room_for_frozen
from datavector.training.head_init import MAX_IMAGES_PER_CLASS
from datavector.training.inference import BATCHES
from datavector.training.lr_schedule import Schedule
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector.utils.console import format_duration, progress, wide_console


def run_check(
    data: Data,
    training: TrainSettings,
    *,
    classes: Path | None = None,
    base: Path | None = None,
    several: bool = False,
    pictures: int = 1,
    page: Path | None = None,
    table: Path | None = None,
    **seeing: Unpack[Seeing],
) -> Checked:
    """Checks images, prints the remarks, and writes the page and the table.

    Args:
        classes: text file with one class a line. Without it and without a base model, any label is right.
        base: folder of the base model.
        several: True if images have several labels, of which `classes` then names the findings. A base model says so.
        pictures: the most that a case may have; 1 if each has its own label. A base model says so, too.
        page, table: files to write.
        seeing: how images are seen without a base model, as in `datavector.artifacts.base_model.Input`.
    """
    if table:
        require_free(table)
    model = BaseModel.load(base) if base else None
    names = read_classes(classes) if classes else ()
    given = multilabel_classes(names, pictures=pictures) if several else Classes(names, pictures=pictures)
    labels = model.classes if model else given
    input_ = model.input if model else Input(SIZE, IMAGENET_MEAN, IMAGENET_STD, **seeing)
    checked = check(
        data.path,
        data.table(labels),
        input_,
        validation=data.validation,
        seed=training.seed,
        allowed=data.max_corrupt,
    )
    show(checked)
    if checked.summary and checked.opened and checked.verdict != "not fit":
        opened = Images(checked.opened.cases or checked.opened.records, checked.summary.classes)
        checked = replace(checked, costs=estimate(opened, model, training, **seeing))
        print(f"training here takes {checked.costs}")
    if page:
        write_page(page, checked, input_)
        print(f"{page}: shows images of patients, and is for this hospital alone")
    if table and (checked.records or data.path.is_dir()):
        write_table(table, checked, data.path, labels)
        print(f"{table}: names files, and is for this hospital alone")
    print(checked.verdict)
    return checked


def show(checked: Checked) -> None:
    """Prints the summary and the remarks, the worst first."""
    if checked.summary:
        print(checked.summary)
        if checked.summary.classes.is_multilabel:
            show_known(checked.summary)
    for weight in ("fault", "warning", "note"):
        for remark in checked.remarks:
            if remark.weight == weight:
                print(f"{weight:<8} {remark.kind}: {remark}")


def show_known(summary: DataSummary) -> None:
    """Prints the images of each finding by split."""
    title = f"{summary.unit.capitalize()}s with a finding / without it / where it is unknown"
    table = Table("finding", *summary.splits, "patients with it", title=title)
    for finding in summary.classes.output_names:
        counts = (" / ".join(f"{count:,}" for count in known) for known in summary.known(finding).values())
        table.add_row(finding, *counts, f"{summary.patients_of.get(finding, 0):,}" if summary.patients else "unknown")
    wide_console().print(table)


def estimate(images: Images, base: BaseModel | None, training: TrainSettings, **seeing: Unpack[Seeing]) -> str:
    """Trains for a few steps, and estimates from them the time, memory and disk that training takes on this machine.

    Without a base model, the usual network is measured, with random weights. They are as fast as others.
    """
    learning = images.part("train")
    device = choose_device(training.device)
    step_times: list[float] = []
    with tempfile.TemporaryDirectory() as folder, progress("measuring a few steps"):
        model = base or create_base(Path(folder, "base"), classes=images.classes, weights=RANDOM, **seeing)
        min_steps = training.min_steps(model.recipe)
        training = training.complete(model.recipe)
        few_records = _some(learning.records, 2 * max(training.batch_size, BATCHES[device.type]))
        if model.classes.is_multilabel:
            model = replace(model, classes=Classes(model.classes, is_multilabel=False))
        # A step takes as long with any labels. With these, two classes have enough images to be trained.
        few_records = [replace(record, labels=(model.classes[at % 2],)) for at, record in enumerate(few_records)]
        few = Images(few_records, model.classes).decoded(model.input, max_corrupt=1)
        two_epochs = training.model_copy(update={"epochs": 2, "processes": 1})
        result = train(
            model, few, None, two_epochs, Path(folder, "training"), on_step=lambda *_: step_times.append(monotonic())
        )
    pictures = len(images.pictures)
    schedule = Schedule(len(learning), training, min_steps)
    passes = schedule.steps / schedule.steps_per_pass
    seconds = passes * len(learning.pictures) / result.history[-1].images_per_second
    seconds += _forward_batches(model, images, training.epochs, device) * (step_times[1] - step_times[0])
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    disk = room(model.layout.size, pictures, model.input.size, tuned=model.tuned_layout.size)
    disk += room_for_frozen(model, pictures)
    return (
        f"{format_duration(seconds)} for {passes:.0f} epochs of {model.architecture} at {model.input.size} pixels "
        f"(a few steps were measured), {memory / 2**30:.1f} GiB of memory and {disk / 2**30:.1f} GiB of disk"
    )


def _forward_batches(base: BaseModel, images: Images, epochs: int, device: torch.device) -> int:
    """The batches of a training's forward passes that take noticeable time. A training reports such batches first."""
    if base.caches_tokens:
        return count_batches(len(images.pictures), device)
    if not base.recipe.refits_head:
        return 0
    for_starting_head = sum(min(count, MAX_IMAGES_PER_CLASS) for count in images.part("train").counts.values())
    return count_batches(for_starting_head + (epochs + 1) * len(images.part("val")), device)


def _some(records: Sequence[Record], pictures: int) -> Sequence[Record]:
    """Records with so many pictures together. Of cases the largest, as these take most memory, and at least two."""
    if not any(record.others for record in records):
        return records[:pictures]
    largest = sorted(records, key=lambda record: -len(record.others))
    return largest[: max(2, ceil(pictures / (1 + len(largest[0].others))))]
